"""Draw the learning curves as an SVG. It is transparent, and its colors are readable on both white and black."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from statistics import mean
from typing import Final

from .results import KILL_STEP, LAG, RESTART_STEP, STEPS, Results, Run

_GRAY: Final = "#737d89"
_ARMS: Final = {
    "trl": ("TRL's own generation", 'stroke="#d07a00"'),
    "fleet": ("Two vLLM hosts, with failures", 'stroke="#2f7ae5"'),
    "lag": (f"One host, {LAG} versions behind", f'stroke="{_GRAY}" stroke-dasharray="5 3"'),
}
_WIDTH, _HEIGHT, _WINDOW = 380, 190, 5


def draw(results: Results) -> str:
    """Return the picture, which has one line per run in each of its two panels."""
    lines = [
        (
            '<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 860 292" width="860" height="292" role="img" '
            f'font-family="system-ui, Helvetica, Arial, sans-serif" font-size="13" fill="{_GRAY}">'
        ),
        "<title>Reward by GRPO step, on TRL's own generation and on a patchswarm fleet</title>",
    ]
    panels = (f"Training reward, mean of {_WINDOW} steps", _training), ("Reward on held-out prompts", _held_out)
    for index, (title, points_of) in enumerate(panels):
        lines += [f'<g transform="translate({34 + 434 * index} 30)">', *_axes(title)]
        lines += [_curve(points_of(run), _ARMS[run.arm][1]) for run in results.runs.values()]
        lines.append("</g>")
    for index, (label, style) in enumerate(_ARMS.values()):
        x = 70 + 250 * index
        lines.append(f'<path d="M{x} 278h26" {style} stroke-width="2.5"/><text x="{x + 32}" y="282">{label}</text>')
    return "\n".join([*lines, "</svg>\n"])


def _training(run: Run) -> dict[int, float]:
    rewards = run.logged("reward")
    return {step: mean(rewards[step - _WINDOW : step]) for step in range(_WINDOW, len(rewards) + 1)}


def _held_out(run: Run) -> dict[int, float]:
    return {move.step: move.reward for move in run.moves} or run.held_out


def _axes(title: str) -> Iterator[str]:
    yield f'<text y="-14" font-size="14" font-weight="600">{title}</text>'
    yield f'<text x="{_WIDTH // 2}" y="{_HEIGHT + 34}" text-anchor="middle">GRPO step</text>'
    for reward in (0, 0.5, 1):
        yield f'<path d="M0 {_y(reward)}h{_WIDTH}" stroke="{_GRAY}" stroke-opacity=".35"/>'
        yield f'<text x="-7" y="{_y(reward) + 4}" text-anchor="end">{reward}</text>'
    for step in range(0, STEPS + 1, 20):
        yield f'<text x="{_x(step)}" y="{_HEIGHT + 17}" text-anchor="middle">{step}</text>'
    for step, event in ((KILL_STEP, "host killed"), (RESTART_STEP, "head restarted")):
        yield f'<path d="M{_x(step)} 0v{_HEIGHT}" stroke="#2f7ae5" stroke-dasharray="1 3"/>'
        yield f'<text x="{_x(step) + 5}" y="{_HEIGHT - 6}" fill="#2f7ae5" font-size="12">{event}</text>'


def _curve(rewards: Mapping[int, float], style: str) -> str:
    points = " ".join(f"{_x(step)},{_y(reward)}" for step, reward in sorted(rewards.items()))
    return f'<polyline points="{points}" fill="none" {style} stroke-width="1.7" stroke-linejoin="round"/>'


def _x(step: int) -> float:
    return round(step / STEPS * _WIDTH, 1)


def _y(reward: float) -> float:
    return round((1 - reward) * _HEIGHT, 1)
