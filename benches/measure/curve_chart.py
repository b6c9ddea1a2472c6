"""The README's chart of latency against a steady rate, on two logarithmic axes."""

import math
from dataclasses import dataclass

from chart import AHEAD, BEHIND, GREY, text
from figures import Figures
from zones import NEAR, RATES, sustained

WIDTH, HEIGHT = 860, 380
LEFT, RIGHT, TOP, BOTTOM = 60, 700, 50, 325
COLOURS = {"graven": AHEAD, "NATS": BEHIND}
DASHES = {"p50": "none", "p99": "6 4"}
LATENCIES_MS = (1, 2, 5, 10, 20, 50, 100, 200, 500, 1000, 2000, 5000)


@dataclass(frozen=True)
class Axis:
    """Maps the values from the first to the last of `ticks` to the pixels from `begin` to `end`."""

    ticks: list[int]
    begin: int
    end: int

    def at(self, value: float) -> int:
        share = math.log(value / self.ticks[0]) / math.log(self.ticks[-1] / self.ticks[0])
        return round(self.begin + share * (self.end - self.begin))


def covering(ticks: tuple[int, ...], values: list[float]) -> list[int]:
    """The shortest run of at least two ticks that includes all values, as far as the ticks reach."""
    below = [at for at, tick in enumerate(ticks[:-1]) if tick <= min(values, default=0)]
    first = max(below, default=0)
    above = [at for at, tick in enumerate(ticks) if at > first and tick >= max(values, default=0)]
    return list(ticks[first : min(above, default=len(ticks)) + 1])


def grid(rates: Axis, latencies: Axis) -> list[str]:
    parts = []
    for rate in rates.ticks:
        parts.append(f'<path d="M{rates.at(rate)} {TOP}V{BOTTOM}" stroke="#e4e4e4"/>')
        parts.append(text(rates.at(rate), BOTTOM + 20, f"{rate:,}", f'text-anchor="middle" fill="{GREY}"'))
    for latency in latencies.ticks:
        parts.append(f'<path d="M{LEFT} {latencies.at(latency)}H{RIGHT}" stroke="#e4e4e4"/>')
        parts.append(text(LEFT - 8, latencies.at(latency) + 5, f"{latency:,}", f'text-anchor="end" fill="{GREY}"'))

    caption = "appends a second, at random times; a line ends at the last rate that was sustained"
    return [*parts, text((LEFT + RIGHT) / 2, BOTTOM + 44, caption, f'text-anchor="middle" fill="{GREY}"')]


def draw(figures: Figures) -> str:
    curves = {(system, name): sustained(figures, system, name) for system in COLOURS for name in DASHES}
    rates = Axis(covering(RATES, [rate for curve in curves.values() for rate in curve]), LEFT, RIGHT)
    latencies = Axis(covering(LATENCIES_MS, [ms for curve in curves.values() for ms in curve.values()]), BOTTOM, TOP)

    title = f"Latency of an append in ms: three zones {NEAR.round_trip_ms} ms apart, syncs of {NEAR.sync_ms} ms"
    parts = [text(12, 26, title, 'font-weight="bold"'), *grid(rates, latencies)]

    for line, ((system, name), curve) in enumerate(curves.items()):
        stroke = f'fill="none" stroke="{COLOURS[system]}" stroke-width="2" stroke-dasharray="{DASHES[name]}"'
        points = " ".join(f"{rates.at(rate)},{latencies.at(latency)}" for rate, latency in curve.items())
        parts.append(f'<polyline points="{points}" {stroke}/>')

        y = TOP + 10 + 24 * line
        parts += [f'<path d="M{RIGHT + 20} {y}h30" {stroke}/>', text(RIGHT + 58, y + 5, f"{system}, {name}")]

    head = f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{HEIGHT}" viewBox="0 0 {WIDTH} {HEIGHT}"'
    head += ' font-family="sans-serif" font-size="14">\n<rect width="100%" height="100%" fill="white"/>'
    return "\n".join([head, *parts, "</svg>\n"])
