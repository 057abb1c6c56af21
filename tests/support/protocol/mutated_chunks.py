"""Valid chunks, random mutations of them, and a slot that notices writes outside its regions."""

import numpy as np
from support.protocol.codec import Slot, changed_copy, random_bytes, spans_of

from patchswarm.protocol.codec.chunk import CodecOptions, Span, encode_spans
from patchswarm.protocol.dtypes import Kind

GUARD = 4096
SIZES = {0: 6_000, 1: 48, 2: 70_000}


class GuardedSlot(Slot):
    """Regions with guard bytes around them, to see writes that leave them."""

    def __init__(self, regions):
        self.backing = {}
        inside = {}
        for region, data in regions.items():
            backing = np.full(data.size + 2 * GUARD, 0xA5, np.uint8)
            backing[GUARD : GUARD + data.size] = data
            self.backing[region] = backing
            inside[region] = backing[GUARD : GUARD + data.size]
        super().__init__(inside)

    def check(self):
        for backing in self.backing.values():
            assert backing[:GUARD].tobytes() == backing[-GUARD:].tobytes() == b"\xa5" * GUARD


def valid_chunks():
    chunks = []
    for kind in (Kind.BF16, Kind.F8_E4M3, Kind.I4, Kind.F32, Kind.U64):
        before = {i: random_bytes(kind, size * 2, seed=i)[:size] for i, size in SIZES.items()}
        for bands in (1, 4, 12):
            for share in (0.01, 0.5):
                after = {i: changed_copy(kind, data, share, seed=i + bands) for i, data in before.items()}
                chunks += [
                    (before, c.data) for c in encode_spans(spans_of(kind, before, after), CodecOptions(bands), 1 << 20)
                ]
        chunks += [
            (before, c.data)
            for c in encode_spans(
                [Span(i, kind, 0, None, d) for i, d in before.items()],
                CodecOptions(fast_dense=kind is Kind.F32),
                1 << 20,
            )
        ]
    return chunks


def attack(rng, data):
    """A mutated copy: flipped bits, changed bytes, cut, repeated or overwritten parts."""
    bad = bytearray(data)
    for _ in range(int(rng.integers(1, 5))):
        way = rng.integers(0, 5)
        at = (
            int(rng.integers(0, max(1, min(len(bad), 300))))
            if rng.random() < 0.6
            else int(rng.integers(0, len(bad) + 1))
        )
        if way == 0 and at < len(bad):
            bad[at] ^= 1 << int(rng.integers(0, 8))
        elif way == 1 and at < len(bad):
            bad[at] = int(rng.choice([0, 1, 127, 128, 255, rng.integers(0, 256)]))
        elif way == 2:
            del bad[at:]
        elif way == 3:
            part = bad[at : at + int(rng.integers(1, 64))]
            bad[at:at] = part
        else:
            bad[at : at + 8] = rng.integers(0, 256, int(rng.integers(1, 9)), dtype=np.uint8).tobytes()
    return bytes(bad)
