"""Sum rows of work with plain torch operations, on any device.

Devices have no arithmetic for uint64. Products and sums of int64 wrap in the same way, so only right shifts need a
mask. Rows with the same plan and range share their operations, whose number therefore follows only the size.
"""

from __future__ import annotations

from typing import Final

import numpy as np
import torch

from ..tracing import INTEGERS, Indices, as_integers
from .plan import ADDRESS, BEGIN, BITS, END, PLAN, POSITION, SLOT, ReadPlan, ReadPlans

_BLOCK: Final = 1 << 20
"""The most units that are read at once. Each takes up to 64 bytes of the device's memory."""
_GAMMA, _FIRST, _SECOND = (each - 2**64 for each in (0x9E3779B97F4A7C15, 0xBF58476D1CE4E5B9, 0x94D049BB133111EB))


def add_sums(span: torch.Tensor, work: Indices, plans: ReadPlans, out: torch.Tensor) -> None:
    """Add the sum of each row of `work` to its slot of `out`, which is int64. Addresses count from the span's start.

    The arithmetic runs on the device of `out`. On a full device it runs in smaller blocks.
    """
    keys = work[:, [PLAN, BEGIN, END, BITS]]
    order = np.lexsort(keys.T)
    edges = np.r_[0, 1 + np.flatnonzero(np.diff(keys[order], axis=0).any(1)), order.size]
    groups, block = torch.from_numpy(work[order]).to(out.device).split_with_sizes(np.diff(edges).tolist()), _BLOCK
    for rows, (number, begin, end, bits) in zip(groups, keys[order[edges[:-1]]].tolist(), strict=True):
        plan = plans.each[number]
        while True:
            try:
                sums = _sum_rows(span, rows, plan, range(begin * plan.layer, end * plan.layer), bits, block)
                break
            except torch.OutOfMemoryError:
                if not (block := block // 4):
                    raise
        out.index_add_(0, rows[:, SLOT], sums)


def narrowed(held: torch.Tensor, source: torch.dtype, stored: torch.dtype) -> tuple[torch.Tensor, torch.Tensor]:
    """Undo a widening cast on integer bit patterns. Also return which values the cast cannot have produced."""
    if (source, stored) == (torch.bfloat16, torch.float32):  # a cast would drop NaN payloads
        return (held >> 16).to(torch.int16), held & 0xFFFF != 0
    values = held.view(stored).to(source)
    return as_integers(values), as_integers(values.to(stored)) != held


def _sum_rows(
    span: torch.Tensor, rows: torch.Tensor, plan: ReadPlan, values: range, bits: int, block: int
) -> torch.Tensor:
    """Return the sum of each row over some values, which are numbered along the plan's axes."""
    sums = rows.new_zeros(len(rows))
    offsets = rows.new_zeros(1) if plan.offsets == (0,) else torch.tensor(plan.offsets, device=rows.device)
    room = max(1, block // len(plan.offsets))
    for first in values[::room]:
        positions, places = _locate(plan, torch.arange(first, min(first + room, values.stop), device=rows.device))
        places, count = places[:, None] + offsets, room // len(positions)
        for at in range(0, len(rows), count):
            own, total = rows[at : at + count], sums[at : at + count]
            held = _read(span, own[:, ADDRESS, None, None] + places, plan, total)
            for lane in range(lanes := plan.fields * plan.width // bits):
                mixed = (own[:, POSITION, None] + positions).mul_(lanes).add_(lane + 1).mul_(_GAMMA)
                mixed += _field(held, lane * bits, bits)
                mixed.bitwise_xor_(_field(mixed, 30, 34)).mul_(_FIRST)
                mixed.bitwise_xor_(_field(mixed, 27, 37)).mul_(_SECOND)
                total += mixed.bitwise_xor_(_field(mixed, 31, 33)).sum(1)
                del mixed
            del held
    return sums


def _locate(plan: ReadPlan, ordinals: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    positions, places = torch.zeros_like(ordinals), torch.zeros_like(ordinals)
    for axis in reversed(plan.axes):
        coordinates = ordinals % axis.size
        positions.add_(coordinates, alpha=axis.source_stride)
        places.add_(coordinates, alpha=axis.target_stride)
        ordinals.floor_divide_(axis.size)
    return positions, places


def _read(span: torch.Tensor, addresses: torch.Tensor, plan: ReadPlan, total: torch.Tensor) -> torch.Tensor:
    """Read a (rows, values) tensor at (rows, values, offsets) addresses. Add each row's error count to `total`."""
    size = max(1, plan.unit // 8)
    units = span[: len(span) // size * size].view(INTEGERS[size])
    parts = units.index_select(0, (addresses >> size.bit_length()).view(-1).to(span.device))
    parts = parts.to(total.device).view(addresses.shape)
    if plan.widened:
        parts, wrong = narrowed(parts, *plan.widened)
        total += wrong.sum((1, 2))
    parts = parts.long()
    if plan.unit == 4:
        parts >>= (addresses & 1).mul_(4)
    if plan.zeros:
        total += (parts & plan.zeros != 0).sum((1, 2))
    parts = _field(parts, plan.shift, plan.width)
    if plan.fields > 1:
        shifts = torch.arange(0, plan.fields * plan.width, plan.width, device=total.device)
        parts = (parts.view(*parts.shape[:2], -1, plan.fields) << shifts).sum(3)
    if parts.shape[2] > 1:
        total += (parts != parts[:, :, :1]).sum((1, 2))
    return parts[:, :, 0]


def _field(words: torch.Tensor, shift: int, bits: int) -> torch.Tensor:
    mask = (1 << bits) - 1
    return words if bits == 64 else (words >> shift).bitwise_and_(mask) if shift else words & mask
