"""Let kernels use sockets and files, and count together with other threads, without the GIL."""

# ruff: noqa: ARG001 - numba calls an intrinsic with arguments of which it only needs the types
# mypy: allow-untyped-decorators
from __future__ import annotations

from typing import Any

from llvmlite import ir  # type: ignore[import-untyped]
from numba import types

from ..protocol.codec.kernels.bits import intrinsic


@intrinsic
def call(typing_context: Any, function: Any, handle: Any, address: Any, size: Any, last: Any) -> Any:
    """Call a C function that has the arguments of `pread`, `recv` or `send`."""

    def generate(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        word, half = ir.IntType(64), ir.IntType(32)
        pointer = builder.inttoptr(args[0], ir.FunctionType(word, [half, word, word, word]).as_pointer())
        return builder.call(pointer, [builder.trunc(args[1], half), *args[2:]])

    return types.int64(*[types.int64] * 5), generate


@intrinsic
def fetch_add(typing_context: Any, address: Any, amount: Any) -> Any:
    """Atomically add to the aligned int64 at `address`, and return its value before."""

    def generate(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        return builder.atomic_rmw("add", builder.inttoptr(args[0], ir.IntType(64).as_pointer()), args[1], "seq_cst")

    return types.int64(types.int64, types.int64), generate
