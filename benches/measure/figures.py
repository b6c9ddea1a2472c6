"""Measured figures, and the rows of the tables that show them."""

import math
import statistics
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

FAILED, SKIPPED, UNMEASURED = "failed", "SKIPPED", "not measured"


class Failed(Exception):
    """A measurement has no valid result."""


class Skipped(Exception):
    """A program that the measurement needs is missing."""


@dataclass
class Figures:
    """The samples of one section, by name. A figure with a failed round has no value."""

    samples: dict[str, list[float]] = field(default_factory=dict)
    missing: dict[str, str] = field(default_factory=dict)

    def add(self, name: str, value: float) -> None:
        if not 0 < value < math.inf:
            raise Failed(f"{name} is {value}")
        self.samples.setdefault(name, []).append(float(f"{value:.5g}"))
        print(f"  {name}: {value:,.2f}", file=sys.stderr)

    @contextmanager
    def attempt(self, *names: str) -> Iterator[None]:
        """Continues after an error, and marks those of `names` that have not got their sample."""
        before = {name: len(self.samples.get(name, [])) for name in names}
        try:
            yield
        except (Skipped, Failed, OSError, LookupError, TypeError, ValueError, subprocess.SubprocessError) as error:
            state = SKIPPED if isinstance(error, Skipped) else FAILED
            lacking = [name for name in names if len(self.samples.get(name, [])) == before[name]]
            print(f"  {state} {', '.join(lacking)}: {type(error).__name__}: {error}", file=sys.stderr)
            self.missing |= dict.fromkeys(lacking, state)

    def take(self, name: str, measure: Callable[[], float]) -> None:
        """Adds a sample, unless an earlier round has failed."""
        if name not in self.missing:
            with self.attempt(name):
                self.add(name, measure())

    def median(self, name: str) -> float | str:
        """The median, or the word for why there is none."""
        if name in self.samples and name not in self.missing:
            return statistics.median(self.samples[name])
        return self.missing.get(name, FAILED if self.samples or self.missing else UNMEASURED)

    def quotient(self, name: str, divisor: str) -> float | str:
        """The quotient of two medians, or the word for why there is none."""
        above = self.median(name)
        below = self.median(divisor)
        if isinstance(above, str):
            return above
        return below if isinstance(below, str) else above / below


@dataclass(frozen=True)
class Row:
    """A figure and its reference, by their names in `Figures`."""

    what: str
    unit: str
    figure: str
    reference: str | None = None
    # The page gives one figure for each load. A further measurement of a load shows only its ratio.
    is_repeated: bool = False

    def value(self, figures: Figures) -> str:
        return "" if self.is_repeated else with_unit(figures.median(self.figure), self.unit)

    def ratio(self, figures: Figures) -> float | str:
        """Above 1 if the figure is better than its reference. Empty if the row has no reference."""
        if not self.reference:
            return ""
        if self.unit.endswith("/s"):
            return figures.quotient(self.figure, self.reference)
        return figures.quotient(self.reference, self.figure)

    def cells(self, figures: Figures) -> list[str]:
        return [self.what, self.value(figures), show(self.ratio(figures), 2)]


def show(value: float | str, digits: int = 3) -> str:
    """Rounds to significant digits."""
    if isinstance(value, str):
        return value
    rounded = float(f"{value:.{digits}g}")
    return f"{rounded:,.{max(0, digits - 1 - math.floor(math.log10(rounded)))}f}"


def with_unit(value: float | str, unit: str) -> str:
    return value if isinstance(value, str) else f"{show(value)} {unit}"


def comparison(rows: list[Row], figures: Figures, heading: str) -> str:
    """A table of graven's figures, and of their ratios under `heading`."""
    return table(["", "graven", heading], [row.cells(figures) for row in rows])


def table(head: list[str], rows: list[list[str]]) -> str:
    lines = ["|" + "".join(f" {cell} |" if cell else " |" for cell in cells) + "\n" for cells in [head, *rows]]
    return "".join([lines[0], "|---" * len(head) + "|\n", *lines[1:]])
