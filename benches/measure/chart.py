"""The chart of graven's ratios to its peers, as bars on a logarithmic axis."""

import math
from html import escape

from figures import Figures, Row, show

WIDTH, LINE = 700, 24
# The position of the ratio 1, the width of a factor of 2, and the range of the axis in such factors.
MIDDLE, DOUBLING, LEAST, MOST = 450, 45, -2, 3
AHEAD, BEHIND, GREY = "#2166ac", "#d6604d", "#666"


def text(x: float, y: int, words: str, style: str = "") -> str:
    return f'<text x="{x:.0f}" y="{y}" {style}>{escape(words)}</text>'


def draw(groups: list[tuple[str, list[Row], Figures]]) -> str:
    parts, y = [], 10
    for title, rows, figures in groups:
        y += LINE + 6
        parts.append(text(12, y, title, 'font-weight="bold"'))
        for row in rows:
            y += LINE
            parts.append(text(24, y, row.what))

            ratio = row.ratio(figures)
            if isinstance(ratio, str):
                parts.append(text(MIDDLE + 6, y, ratio))
            else:
                end = MIDDLE + DOUBLING * min(max(math.log2(ratio), LEAST), MOST)
                place = f'x="{min(end, MIDDLE):.0f}" y="{y - 13}" width="{abs(end - MIDDLE):.0f}" height="16"'
                parts.append(f'<rect {place} fill="{AHEAD if ratio >= 1 else BEHIND}"/>')
                parts.append(text(max(end, MIDDLE) + 6, y, f"{show(ratio, 2)}x"))
    parts.append(f'<path d="M{MIDDLE} 46V{y + 10}" stroke="{GREY}"/>')
    y += LINE + 4
    parts.append(text(MIDDLE - 8, y, "graven is behind", f'text-anchor="end" fill="{BEHIND}"'))
    parts.append(text(MIDDLE + 8, y, "graven is ahead (logarithmic)", f'fill="{AHEAD}"'))
    head = f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{y + 16}" viewBox="0 0 {WIDTH} {y + 16}"'
    head += ' font-family="sans-serif" font-size="14">\n<rect width="100%" height="100%" fill="white"/>'
    return "\n".join([head, *parts, "</svg>\n"])
