"""After `warm_up` no chunk waits for the compiler."""

from __future__ import annotations

import subprocess
import sys
from types import SimpleNamespace

import numpy as np
import pytest
from support.protocol.codec import Slot, apply_both, changed_copy, random_bytes

from patchswarm.protocol.codec import precompile
from patchswarm.protocol.codec.chunk import (
    ChunkBuilder,
    CodecOptions,
    Span,
    encode_spans,
    warm_up,
)
from patchswarm.protocol.dtypes import Kind


def specialisations() -> dict[str, int]:
    return {
        f"{module.__name__}.{name}": len(kernel.signatures)
        for path, module in list(sys.modules.items())
        if path.startswith("patchswarm.protocol.codec.")
        for name, kernel in vars(module).items()
        if hasattr(kernel, "py_func")
    }


@pytest.mark.extended
def test_every_kind_and_record_runs_on_what_warm_up_compiled():
    warm_up()
    before = specialisations()
    for kind in Kind:
        for share in (0.01, 1.0):
            for count in (1, 4, 12):
                old = random_bytes(kind, 9_000, seed=1)
                new = changed_copy(kind, old, share, seed=2)
                frozen = new.copy()
                frozen.flags.writeable = False
                spans = [
                    Span(0, kind, 0, old, frozen),
                    Span(1, kind, 0, old[:64], new[:64]),
                    Span(2, kind, 0, None, old),
                ]
                slot = Slot({0: old.copy(), 1: old[:64].copy(), 2: np.zeros_like(old)})
                for chunk in encode_spans(spans, CodecOptions(bands=count), 1 << 20):
                    apply_both(chunk.data, slot.resolve)
                builder = ChunkBuilder(CodecOptions(bands=count), 1 << 20)
                builder.add(spans)
                builder.add(spans)
    assert specialisations() == before


FIRST_CHUNK = """
import sys
import numpy as np
from patchswarm.protocol.codec.chunk import CodecOptions, Span, apply_chunk, encode_spans, warm_up
from patchswarm.protocol.dtypes import Kind
warm_up()
before = set(sys.modules)
new = np.arange(9_000, dtype=np.uint8)
(chunk,) = encode_spans([Span(0, Kind.BF16, 0, None, new)], CodecOptions(), 1 << 20)
out = np.zeros_like(new)
apply_chunk(chunk.data, lambda region, offset, size: out[offset : offset + size])
assert (out == new).all()
print(*sorted(set(sys.modules) - before))
"""


@pytest.mark.extended
def test_the_first_chunk_waits_for_no_import():
    assert subprocess.run([sys.executable, "-P", "-c", FIRST_CHUNK], check=True, capture_output=True).stdout == b"\n"


@pytest.mark.parametrize(
    ("misses", "expected"), [((0, 1, 1), ["kernel", "kernel", "told", "kernel"]), ((0, 0), ["kernel", "kernel"])]
)
def test_warm_up_tells_once_that_it_compiles_and_never_that_it_loads(monkeypatch, misses, expected):
    done = []
    kernels = [
        SimpleNamespace(compile=lambda _: done.append("kernel"), stats=SimpleNamespace(cache_misses=each))
        for each in misses
    ]
    monkeypatch.setattr(precompile, "signatures", lambda: [(kernel, ()) for kernel in kernels])
    warm_up(lambda: done.append("told"))
    assert done == expected
