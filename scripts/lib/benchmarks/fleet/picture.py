"""Draw the four figures as an SVG. It is transparent, and its colors are readable on both white and black."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from .figures import CACHED, CATCH_UP, DIRECT, JOIN, OURS, STEP, TRAFFIC, Figures

_GRAY: Final = "#737d89"
_BARS: Final = {OURS: ("patchswarm", "#2f7ae5"), CACHED: ("Bucket with caches", "#d07a00"), DIRECT: ("Bucket", _GRAY)}
_TITLES: Final = {
    STEP: "Until the last engine serves a step",
    TRAFFIC: "Bytes between sites for each step",
    JOIN: "Until four more hosts serve, after {steps} steps",
    CATCH_UP: "Until a host that missed {missed} steps serves again",
}
_LEFT, _LONGEST = 140, 170


def draw(figures: Mapping[str, Figures], steps: int, missed: int) -> str:
    """Return the picture, which has a panel for each figure and a bar for each side."""
    lines = [
        (
            '<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 860 222" width="860" height="222" role="img" '
            f'font-family="system-ui, Helvetica, Arial, sans-serif" font-size="13" fill="{_GRAY}">'
        ),
        "<title>patchswarm beside deltas in a bucket, on eight hosts in three sites. Shorter bars are better.</title>",
    ]
    for index, (name, title) in enumerate(_TITLES.items()):
        lines.append(f'<g transform="translate({440 * (index % 2)} {16 + 116 * (index // 2)})">')
        lines.append(f'<text font-size="14" font-weight="600">{title.format(steps=steps, missed=missed)}</text>')
        lines += [*_bars({side: figures[side][name] for side in _BARS}, name.rpartition(" ")[2]), "</g>"]
    return "\n".join([*lines, "</svg>\n"])


def _bars(values: Mapping[str, float], unit: str) -> Iterator[str]:
    for index, (side, value) in enumerate(values.items()):
        (label, color), y, width = _BARS[side], 14 + 25 * index, round(_LONGEST * value / max(values.values()), 1)
        amount = f"{value:.1f} {unit}" if value < 10 else f"{value:,.0f} {unit}"
        ratio = "" if side == OURS else f" ({value / values[OURS]:.1f}x)"
        yield f'<text x="{_LEFT - 8}" y="{y + 14}" text-anchor="end">{label}</text>'
        yield f'<rect x="{_LEFT}" y="{y}" width="{width}" height="19" rx="2" fill="{color}"/>'
        yield f'<text x="{_LEFT + width + 6:.1f}" y="{y + 14}" fill="{color}">{amount}{ratio}</text>'
