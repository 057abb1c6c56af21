"""Sum any rows of work in one launch on a GPU. Importing this module needs Triton.

The kernel reads its plans at run time and is specialized on nothing, so it is compiled once, before the first update.
It needs no device memory but its tables and the sums.
"""

from typing import Final

import numpy as np
import torch
import triton
import triton.language as tl

from ..tracing import Indices
from . import plan as layout
from .plan import ReadPlans

_VALUES: Final = 1 << 13
"""How many values one program sums."""

# A kernel can read only those globals that are constexpr.
_PROGRAM, _BLOCK, _HEADER = map(tl.constexpr, (_VALUES, 512, layout.HEADER))
_ADDRESS, _POSITION, _PLAN, _BEGIN, _END, _BITS, _SLOT, _FIRST_PROGRAM, _COLUMNS = map(tl.constexpr, range(9))
_AXES, _OFFSETS, _FIELDS, _UNIT, _SHIFT, _WIDTH, _ZEROS = map(tl.constexpr, range(7))


def add_sums(work: Indices, plans: ReadPlans, out: torch.Tensor) -> None:
    """Add the sum of each row of `work` to its slot of `out`, which is int64. The addresses are on its device."""
    rows = np.c_[work, np.zeros(len(work), np.int64)]
    rows[:, [layout.BEGIN, layout.END]] *= plans.layers[work[:, layout.PLAN], None]
    rows[:, layout.PLAN] = 1 + rows.size + plans.code[work[:, layout.PLAN]]
    programs = -((rows[:, layout.BEGIN] - rows[:, layout.END]) // _VALUES)
    rows[:, -1] = programs.cumsum() - programs
    table = torch.from_numpy(np.r_[len(rows), rows.ravel(), plans.code]).to(out.device)
    with torch.cuda.device(out.device):
        sum_rows[(int(programs.sum()),)](table, out)


def warm_up(device: torch.device) -> None:
    """Compile the kernel or load it from Triton's cache, without running anything on the device."""
    with torch.cuda.device(device):
        sum_rows.warmup(torch.int64, torch.int64, grid=(1,))


# Triton gives annotations a meaning of its own, so its functions have none.
# mypy: disable-error-code="no-untyped-def, untyped-decorator"
# ruff: noqa: ANN001, ANN201, ANN202


@triton.jit
def sum_rows(table, out):
    """`table` has the number of rows, the rows and the plans. Here BEGIN and END count values."""
    program = tl.program_id(0).to(tl.int64)
    row = _find_row(table, program)
    plan, bits = table + tl.load(row + _PLAN), tl.load(row + _BITS)
    lanes = tl.load(plan + _FIELDS) * tl.load(plan + _WIDTH) // bits
    first = tl.load(row + _BEGIN) + (program - tl.load(row + _FIRST_PROGRAM)) * _PROGRAM
    end = tl.minimum(first + _PROGRAM, tl.load(row + _END))
    total = tl.zeros((_BLOCK,), tl.uint64)
    while first < end:
        ordinals = first + tl.arange(0, _BLOCK)
        inside = ordinals < end
        positions, addresses = _locate(row, plan, ordinals)
        values, terms = _read(plan, addresses, inside)
        lane = lanes * 0
        while lane < lanes:
            terms += _term(positions * lanes + lane, _field(values, lane * bits, bits))
            lane += 1
        total = tl.where(inside, total + terms, total)
        first += _BLOCK
    tl.atomic_add(out + tl.load(row + _SLOT), tl.sum(total, 0).to(tl.int64), sem="relaxed")


@triton.jit
def _find_row(table, program):
    low, high = program * 0, tl.load(table)
    while low + 1 < high:
        middle = (low + high) >> 1
        reached = tl.load(table + 1 + middle * _COLUMNS + _FIRST_PROGRAM) <= program
        low = tl.where(reached, middle, low)
        high = tl.where(reached, high, middle)
    return table + 1 + low * _COLUMNS


@triton.jit
def _locate(row, plan, ordinals):
    positions = tl.zeros_like(ordinals) + tl.load(row + _POSITION)
    addresses = tl.zeros_like(ordinals) + tl.load(row + _ADDRESS)
    axes, number = plan + _HEADER, tl.load(plan + _AXES) - 1
    while number > 0:
        size = tl.load(axes + 3 * number + 1)
        outer = ordinals // size
        positions += (ordinals - outer * size) * tl.load(axes + 3 * number)
        addresses += (ordinals - outer * size) * tl.load(axes + 3 * number + 2)
        ordinals = outer
        number -= 1
    return positions + ordinals * tl.load(axes), addresses + ordinals * tl.load(axes + 2)


@triton.jit
def _read(plan, addresses, inside):
    """Return the values, and for each the number of invalid units and mismatched copies."""
    offsets, count = plan + _HEADER + 3 * tl.load(plan + _AXES), tl.load(plan + _OFFSETS)
    fields, width = tl.load(plan + _FIELDS), tl.load(plan + _WIDTH)
    values, wrong = tl.zeros((_BLOCK,), tl.uint64), tl.zeros((_BLOCK,), tl.uint64)
    copy = count * 0
    while copy < count:
        held, field = tl.zeros((_BLOCK,), tl.uint64), count * 0
        while field < fields:
            part = _load(addresses + tl.load(offsets + copy + field), tl.load(plan + _UNIT), inside)
            wrong += (part.to(tl.int64) & tl.load(plan + _ZEROS) != 0).to(tl.uint64)
            held |= _field(part, tl.load(plan + _SHIFT), width) << (field * width).to(tl.uint64)
            field += 1
        if copy == 0:
            values = held
        wrong += (held != values).to(tl.uint64)
        copy += fields
    return values, wrong


@triton.jit
def _load(addresses, unit, inside):
    at = addresses >> 1
    if unit == 64:
        part = tl.load(at.to(tl.pointer_type(tl.uint64)), inside, 0)
    elif unit == 32:
        part = tl.load(at.to(tl.pointer_type(tl.uint32)), inside, 0).to(tl.uint64)
    elif unit == 16:
        part = tl.load(at.to(tl.pointer_type(tl.uint16)), inside, 0).to(tl.uint64)
    else:
        part = tl.load(at.to(tl.pointer_type(tl.uint8)), inside, 0).to(tl.uint64) >> ((addresses & 1) * 4).to(tl.uint64)
    return part


@triton.jit
def _field(words, shift, bits):
    return words << (64 - shift - bits).to(tl.uint64) >> (64 - bits).to(tl.uint64)


@triton.jit
def _term(positions, values):
    mixed = (positions + 1).to(tl.uint64) * 0x9E3779B97F4A7C15 + values
    mixed = (mixed ^ mixed >> 30) * 0xBF58476D1CE4E5B9
    mixed = (mixed ^ mixed >> 27) * 0x94D049BB133111EB
    return mixed ^ mixed >> 31
