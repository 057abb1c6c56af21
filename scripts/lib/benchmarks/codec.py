"""Measure the codec's patch size and speed beside other delta codecs.

The parts are Gaussian weights (synthetic), training steps of all-MiniLM-L6-v2 (real), and steps of SmolLM2 against
Fireworks' ARC and XOR + zstd (arc). They need about 6 GiB of memory. Rates are for one thread and include planning,
tables, checksums and framing. Each is the median ratio to np.copyto of the same bytes in the same run.
The parts real and arc install torch and download two small models. ARC gets a cached environment of its own.
"""

from __future__ import annotations

import os
import statistics
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
from measuring.options import Parser
from measuring.targets import Target, close
from workloads import codec_data

from patchswarm.protocol.change_stats import bound_bytes
from patchswarm.protocol.codec.chunk import ChunkBuilder, CodecOptions, Span, warm_up
from patchswarm.protocol.codec.decode.apply import Views
from patchswarm.protocol.codec.decode.batches import decode_chunk
from patchswarm.protocol.dtypes import Kind

from .codec_arc import run_arc

BANDS = (1, 4, 12)
CALL_BYTES = 64 << 20  # input of one chunk
SPAN_BYTES = 4 << 20
CHUNK_BYTES = 4 << 20
INDEX_BYTES = 48  # a chunk's name, size and framing on an index page
# Targets, by number of bands
PAYLOAD_SHARE = {1: 0.60, 4: 0.92, 12: 0.95}
ALL_SHARE_REAL = {1: 0.56, 4: 0.88, 12: 0.90}
ALL_SHARE_SYNTHETIC = {1: 0.60, 4: 0.92, 12: 0.95}
DECODE = {0.003: {1: 2.0, 4: 0.8, 12: 0.5}, 0.01: {1: 0.8, 4: 0.55, 12: 0.4}, 0.025: {1: 0.6, 4: 0.45, 12: 0.33}}
ENCODE = {0.003: {1: 0.6, 4: 0.4, 12: 0.25}, 0.01: {1: 0.5, 4: 0.35, 12: 0.25}}


def spans_of(tensors: list[codec_data.Tensor]) -> list[list[Span]]:
    """Tensors as the calls a publisher makes: spans of at most 4 MiB, 64 MiB a call."""
    calls: list[list[Span]] = [[]]
    size = 0
    for region, tensor in enumerate(tensors):
        for at in range(0, tensor.new.size, SPAN_BYTES):
            new = tensor.new[at : at + SPAN_BYTES]
            old = None if tensor.old.size == 0 else tensor.old[at : at + SPAN_BYTES]
            if size + new.size > CALL_BYTES:
                calls.append([])
                size = 0
            calls[-1].append(Span(region, tensor.kind, at, old, new))
            size += new.size
    return calls


def timed(action: Any) -> tuple[float, Any]:
    """Seconds of this thread's processor time, and the result."""
    start = time.thread_time()
    result = action()
    return time.thread_time() - start, result


def encode(calls: list[list[Span]], options: CodecOptions) -> list[Any]:
    """Encode each call as the publisher encodes a job: one block at a time."""
    chunks = []
    for spans in calls:
        builder = ChunkBuilder(options, CHUNK_BYTES)
        block: list[Span] = []
        for span in spans:
            block.append(span)
            if sum(each.new.size for each in block) >= SPAN_BYTES or span is spans[-1]:
                builder.add(block)
                chunks += builder.take(flush=span is spans[-1])
                block = []
    return chunks


def apply(chunks: list[Any], targets: list[np.ndarray]) -> None:
    """Apply chunks to regions in memory as a host does: decode a batch, then write it."""
    memory = Views(lambda region, offset, size: targets[region][offset : offset + size])
    for chunk in chunks:
        for batch in decode_chunk(chunk.data, memory):
            batch.write(memory)


def measure(tensors: list[codec_data.Tensor], options: CodecOptions, repeats: int) -> dict[str, Any]:
    """Size and rates of our codec on one transition."""
    calls = spans_of(tensors)
    targets = [np.empty_like(tensor.new) for tensor in tensors]
    total = sum(tensor.new.size for tensor in tensors)
    encodes, decodes, copies = [], [], []
    chunks: list[Any] = []

    def copy() -> None:
        for target, tensor in zip(targets, tensors, strict=True):
            np.copyto(target, tensor.old if tensor.old.size else tensor.new)

    copy()
    for _ in range(repeats):
        copied, _ = timed(copy)
        encoded, chunks = timed(lambda: encode(calls, options))
        decoded, _ = timed(lambda chunks=chunks: apply(chunks, targets))
        for target, tensor in zip(targets, tensors, strict=True):
            if not np.array_equal(target, tensor.new):
                raise SystemExit(f"{tensor.name}: the decoded bytes are not the encoded ones")
        copied_again, _ = timed(lambda: list(map(np.copyto, targets, (x.new for x in tensors))))
        copy_time = min(copied, copied_again)
        encodes.append((copy_time / encoded, total / encoded))
        decodes.append((copy_time / decoded, total / decoded))
        copies.append(total / copy_time)
    return {
        "bytes": sum(len(chunk.data) for chunk in chunks),
        "with_index": sum(len(chunk.data) + INDEX_BYTES for chunk in chunks),
        "payload": sum(chunk.payload_bytes for chunk in chunks),
        "changed": sum(chunk.changed for chunk in chunks),
        "encode_ratio": statistics.median(ratio for ratio, _ in encodes),
        "encode_gbps": statistics.median(rate for _, rate in encodes) / 1e9,
        "decode_ratio": statistics.median(ratio for ratio, _ in decodes),
        "decode_gbps": statistics.median(rate for _, rate in decodes) / 1e9,
        "copy_gbps": statistics.median(copies) / 1e9,
    }


def line(name: str, case: dict[str, Any], total: int, changed: int, bound: float) -> str:
    """Format one row of figures."""
    share = f"{case['payload'] / case['bytes']:6.1%}"
    of_bound = f"{bound / case['payload']:6.1%}"
    return (
        f"  {name:34s} {case['bytes']:>11,} B {total / case['bytes']:7.1f}x {8 * case['bytes'] / max(1, changed):7.2f}"
        f" b/chg | payload {of_bound} all {bound / case['bytes']:6.1%} of bound, payload {share} of all"
        f" | enc {case['encode_gbps']:6.2f} GB/s ({case['encode_ratio']:.2f})"
        f" dec {case['decode_gbps']:6.2f} ({case['decode_ratio']:.2f})"
    )


def run_real(quick: bool, report: dict[str, Any], targets: list[Target]) -> None:
    """The transitions of a trained model in all its forms."""
    rates = (1e-6, 1e-5) if quick else (1e-6, 3e-6, 1e-5)
    forms = ("BF16", "F8_E4M3") if quick else ("BF16", "F16", "F8_E4M3", "INT4")
    shares: dict[int, list[tuple[float, float]]] = {bands: [] for bands in BANDS}
    for rate in rates:
        before, after = codec_data.last_transition(rate, 8 if quick else 24)
        for form in forms:
            tensors = codec_data.serve(before, after, form)
            total = sum(tensor.new.size for tensor in tensors)
            weights = [tensor for tensor in tensors if tensor.kind is weight_kind(form)]
            bound = 0.0
            changed = 0
            for kind in {tensor.kind for tensor in tensors}:
                part, count = bound_bytes(kind, [(t.old, t.new) for t in tensors if t.kind is kind])
                bound, changed = bound + part, changed + count
            weight_bound, _ = bound_bytes(weights[0].kind, [(t.old, t.new) for t in weights])
            name = f"MiniLM lr {rate:g} {form}"
            copy = timed(lambda tensors=tensors: [t.new.copy() for t in tensors])[0]
            print(f"{name}: {total:,} bytes, {changed:,} changed elements, bound {bound:,.0f} B ({total / bound:.0f}x)")
            case: dict[str, Any] = {"total": total, "changed": changed, "bound": bound, "copy_s": copy}
            for bands in BANDS:
                ours = measure(tensors, CodecOptions(bands=bands), 3)
                alone = measure(weights, CodecOptions(bands=bands), 1)
                ours["weights_payload_share"] = weight_bound / alone["payload"] if alone["payload"] else 1.0
                case[f"bands {bands}"] = ours
                print(line(f"patchswarm, {bands} bands", ours, total, changed, bound))
            report[name] = case
            for bands in BANDS:
                ours = case[f"bands {bands}"]
                if form == "BF16":
                    shares[bands].append((bound / ours["payload"], bound / ours["with_index"]))
                elif bands == 4 and form != "F16":
                    targets.append(Target(f"{name} payload share", ours["weights_payload_share"], 0.92, at_most=False))
    for bands in BANDS:
        payload, everything = (min(values) for values in zip(*shares[bands], strict=True))
        targets += [
            Target(f"MiniLM payload share, {bands} bands", payload, PAYLOAD_SHARE[bands], at_most=False),
            Target(f"MiniLM everything, {bands} bands", everything, ALL_SHARE_REAL[bands], at_most=False),
        ]


def weight_kind(form: str) -> Kind:
    """The element kind of a form's weights."""
    return {"BF16": Kind.BF16, "F16": Kind.F16, "F8_E4M3": Kind.F8_E4M3, "INT4": Kind.I4}[form]


def run_synthetic(quick: bool, report: dict[str, Any], targets: list[Target]) -> None:
    """Rates and sizes on large Gaussian weights."""
    elements = (1 << 27) if quick else (1 << 29)
    for share in (0.003, 0.01, 0.025) if quick else (0.0005, 0.003, 0.01, 0.025, 0.03):
        old, new = codec_data.synthetic(elements, codec_data.spread_for(share))
        tensors = [codec_data.Tensor("weights", Kind.BF16, old, new)]
        bound, changed = bound_bytes(Kind.BF16, [(old[at : at + CALL_BYTES], new[at : at + CALL_BYTES])
                                                 for at in range(0, old.size, CALL_BYTES)])  # fmt: skip
        name = f"synthetic {share:.2%}"
        print(f"{name}: {old.size:,} bytes, {changed / elements:.3%} changed, bound {bound:,.0f} B")
        case: dict[str, Any] = {"total": old.size, "changed": changed, "bound": bound}
        for bands in BANDS:
            ours = measure(tensors, CodecOptions(bands=bands), 5)
            case[f"bands {bands}"] = ours
            print(line(f"patchswarm, {bands} bands", ours, old.size, changed, bound), flush=True)
            if share in DECODE:
                targets.append(
                    Target(
                        f"decode at {share:.1%}, {bands} bands",
                        ours["decode_ratio"],
                        DECODE[share][bands],
                        at_most=False,
                    )
                )
            if share in ENCODE:
                targets.append(
                    Target(
                        f"encode at {share:.1%}, {bands} bands",
                        ours["encode_ratio"],
                        ENCODE[share][bands],
                        at_most=False,
                    )
                )
            if share >= 0.003:
                targets += [
                    Target(f"{name} payload share, {bands} bands", bound / ours["payload"], PAYLOAD_SHARE[bands],
                    at_most=False), Target(f"{name} everything, {bands} bands", bound / ours["with_index"],
                    ALL_SHARE_SYNTHETIC[bands],
                           at_most=False),
                ]  # fmt: skip
        report[name] = case
        if share == 0.01:
            run_threads(tensors, report, targets)
            run_full(new, report, targets)


def run_threads(tensors: list[codec_data.Tensor], report: dict[str, Any], targets: list[Target]) -> None:
    """What a second thread brings, beside what it brings to plain copying."""
    calls = spans_of(tensors)
    target = np.empty_like(tensors[0].new)
    options = CodecOptions()
    chunks = [encode(calls[0::2], options), encode(calls[1::2], options)]
    half = target.size // 2
    old = tensors[0].old
    jobs: dict[str, Callable[[int], object]] = {
        "copy": (lambda i: np.copyto(target[i * half : (i + 1) * half], old[i * half : (i + 1) * half])),
        "decode": (lambda i: apply(chunks[i], [target])),
        "encode": (lambda i: encode(calls[i::2], options)),
    }
    gains: dict[str, list[float]] = {name: [] for name in jobs}
    with ThreadPoolExecutor(2) as pool:
        for _ in range(5):
            for name, job in jobs.items():
                start = time.perf_counter()
                for i in (0, 1):
                    job(i)
                alone = time.perf_counter() - start
                if name in {"copy", "decode"}:
                    np.copyto(target, old)
                start = time.perf_counter()
                list(pool.map(job, (0, 1)))
                gains[name].append(alone / (time.perf_counter() - start))
    medians = {name: statistics.median(values) for name, values in gains.items()}
    report["two threads"] = medians
    print("two threads: " + ", ".join(f"{name} {gain:.2f}x" for name, gain in medians.items()))
    targets += [
        Target(f"two threads, {name} over copy", medians[name] / medians["copy"], 0.9, at_most=False)
        for name in ("encode", "decode")
    ]


def run_full(new: np.ndarray, report: dict[str, Any], targets: list[Target]) -> None:
    """A first version, without a parent."""
    tensors = [codec_data.Tensor("weights", Kind.BF16, np.empty(0, np.uint8), new[: 256 << 20])]
    for name, options in (("zstd", CodecOptions()), ("lz4", CodecOptions(fast_dense=True))):
        case = measure(tensors, options, 3)
        report[f"first version {name}"] = case
        share = case["bytes"] / tensors[0].new.size
        print(
            f"first version, {name}: {share:.3f} of full size | enc {case['encode_gbps']:.2f} GB/s"
            f" ({case['encode_ratio']:.2f}) dec {case['decode_gbps']:.2f} ({case['decode_ratio']:.2f})"
        )
        if name == "zstd":
            targets += [
                Target("first version size", share, 0.68),
                Target("first version encode", case["encode_ratio"], 0.15, at_most=False),
            ]


def main() -> int:
    """Run what was asked for."""
    parser = Parser("bench codec", __doc__)
    parser.add_argument("--quick", action="store_true", help="256 MiB instead of 1 GiB, two learning rates, two forms")
    parser.add_argument("--only", choices=("synthetic", "real", "arc"), help="run one part")
    arguments = parser.parse_args()
    start = time.perf_counter()
    warm_up()
    print(f"kernels ready in {time.perf_counter() - start:.2f} s; {os.cpu_count()} CPUs, load {os.getloadavg()[0]:.1f}")
    report: dict[str, Any] = {"load": os.getloadavg(), "quick": arguments.quick}
    targets: list[Target] = []
    for name, run in (("synthetic", run_synthetic), ("real", run_real), ("arc", run_arc)):
        if arguments.only in (None, name):
            run(arguments.quick, report, targets)
    for target in targets:
        print(f"  {'met   ' if target.met else 'MISSED'} {target}")
    return close(report, targets, arguments.json)
