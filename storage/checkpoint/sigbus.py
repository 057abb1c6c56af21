"""Survive the truncation of a mapped file by another process, and an I/O error in a mapping.

Either raises SIGBUS. The handler maps a private zero page there and counts the fault, and the access is retried. It can
do no more, because it may interrupt any thread. `memory_map.shows_zeros` then tells which mappings were affected.
"""

from __future__ import annotations

import ctypes
import mmap
import signal
from functools import cache
from typing import Any, Final

import numba
from llvmlite import binding, ir  # type: ignore[import-untyped]
from numba import types as numba_types

from ...protocol.codec.kernels.bits import intrinsic
from ..memory_map import FAULTS

_MAP_FIXED: Final = 0x10  # mmap(2), on every Linux that this runs on, as are the numbers below
_UNREADABLE: Final = 2  # sigaction(2): BUS_ADRERR. Others are broken memory, or somebody's kill
_SA_SIGINFO: Final = 4
_SIGBUS: Final = int(signal.SIGBUS)
_SIG_DFL: Final = int(signal.SIG_DFL)
_READ_WRITE: Final = mmap.PROT_READ | mmap.PROT_WRITE
_FAULTS_SYMBOL: Final = "patchswarm_faults"
_IN_PLACE: Final = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | _MAP_FIXED

types: Any = numba_types  # compiled code has no types that mypy knows
carray: Any = numba.carray  # type: ignore[attr-defined]
_mmap = types.ExternalFunction(
    "mmap", types.intp(types.intp, types.uintp, types.int32, types.int32, types.int32, types.intp)
)
_page_bytes = types.ExternalFunction("getpagesize", types.int32())  # a constant would be cached with the code
_signal = types.ExternalFunction("signal", types.intp(types.int32, types.intp))
_raise = types.ExternalFunction("raise", types.int32(types.int32))


class _Action(ctypes.Structure):
    """The C library's `struct sigaction`."""

    _fields_ = (
        ("handler", ctypes.c_void_p),
        ("mask", ctypes.c_ulong * 16),
        ("flags", ctypes.c_int),
        ("restorer", ctypes.c_void_p),
    )


def _count_fault(_typing_context: Any, _index: Any) -> Any:
    """Add one to an element of FAULTS, atomically."""

    def generate(_context: Any, builder: Any, _signature: Any, args: Any) -> None:
        number = ir.IntType(64)
        faults = builder.module.globals.get(_FAULTS_SYMBOL) or ir.GlobalVariable(builder.module, number, _FAULTS_SYMBOL)
        builder.atomic_rmw("add", builder.gep(faults, [args[0]]), number(1), "seq_cst")

    return types.void(types.int64), generate


_count: Final = intrinsic(_count_fault)


def _fill_in(number: Any, info: Any, _context: Any) -> None:
    """The handler. `info` is a siginfo_t: the code stands at byte 8, the address at byte 16."""
    words, size = carray(info, 3), _page_bytes()
    code, page = words[1] & 0xFFFFFFFF, words[2] & -size
    _count(0)
    if code != _UNREADABLE or _mmap(page, size, _READ_WRITE, _IN_PLACE, -1, 0) != page:
        _signal(number, _SIG_DFL)
        _raise(number)  # taken when this returns, and the process ends as it would have
    _count(1)


@cache  # the machine code must stay as long as the process
def _compiled() -> Any:
    binding.add_symbol(_FAULTS_SYMBOL, ctypes.addressof(FAULTS))
    signature = types.void(types.int32, types.CPointer(types.int64), types.voidptr)
    try:
        return numba.cfunc(signature, cache=True)(_fill_in)
    except (RuntimeError, OSError):  # numba found no writable directory for its cache
        return numba.cfunc(signature)(_fill_in)


def outlive_cut_files() -> None:
    """Install the SIGBUS handler, so that a truncated or unreadable mapping cannot end the process. Raises OSError."""
    action = _Action(_compiled().address, (ctypes.c_ulong * 16)(), _SA_SIGINFO, None)
    if ctypes.CDLL(None, use_errno=True).sigaction(_SIGBUS, ctypes.byref(action), None):
        raise OSError(ctypes.get_errno(), "SIGBUS cannot be handled")
