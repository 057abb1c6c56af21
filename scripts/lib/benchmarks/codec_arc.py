"""Measure the patches of real training steps of SmolLM2, beside Fireworks' ARC and XOR + zstd, and in each format.

Every codec goes from safetensors files to a patch, and then patches a copy of the old file in place, which must equal
the new one. ARC is the `fireworks-delta-compression` package itself. Times are CPU seconds of all threads.
"""

from __future__ import annotations

import filecmp
import importlib
import re
import shutil
import time
from collections.abc import Callable, Iterator
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import zstandard
from local_fleet import scratch
from measuring.targets import Target

from patchswarm.daemon.node.publish.chunk_sizing import plan_sizes
from patchswarm.protocol.codec.chunk import CodecOptions
from patchswarm.protocol.codec.decode.batches import decode_chunk
from patchswarm.protocol.scheduler.relay_assignment import MIN_CHUNKS
from patchswarm.storage.checkpoint.mapped_files import MappedFiles
from patchswarm.storage.checkpoint.reader import scan
from patchswarm.storage.chunk_store import ChunkStore
from patchswarm.storage.files import Files
from patchswarm.storage.patch.encoder import PatchEncoder
from patchswarm.storage.patch.sources import Checker, Parent

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
WEIGHTS = "model.safetensors"
GROUP = 4
NEW_TOKENS = 8
WARM_UP_STEPS = 24
"""Steps taken before any is measured. Adam's first steps move every weight by the whole learning rate."""
QUANTIZED = ("fp8", "mxfp8", "nvfp4", "mxfp4", "int4")
"""The formats of `quantized_checkpoints` that `quantize_like` is given."""
RECOMPUTED = "nvfp4_recomputed"
"""NVFP4 with global scales from each step's peaks, as miles exports it."""
FUSED = re.compile(r"(?<=self_attn\.)[qkv](?=_proj)|(gate|up)(?=_proj)")
XOR_BYTES = 64 << 20

Patch = tuple[int, Callable[[Path], None]]
"""A patch's size in bytes, and a function that applies it to a checkpoint directory."""


def spread_masters(model: Any) -> None:
    """Move each FP32 master to a uniformly random place among the values that round to its BF16 value.

    A model loaded from BF16 has every master in the middle of its rounding cell, so small updates change fewer served
    weights than later in a run, when the masters lie anywhere.
    """
    torch = importlib.import_module("torch")
    for weight in model.parameters():
        served = weight.detach().bfloat16()
        offsets = torch.randint(-(2**15) + 1, 2**15, weight.shape, dtype=torch.int32)
        weight.data = (served.float().view(torch.int32) + offsets * (served != 0)).view(torch.float32)
        if not torch.equal(weight.detach().bfloat16(), served):
            raise SystemExit("spreading the masters changed a served weight")


def save(model: Any, folder: Path, forms: tuple[str, ...]) -> None:
    """Write the model to one subfolder for each of `forms`, which are FP32 or BF16."""
    for form in forms:
        tensors = {name: weight.detach() for name, weight in model.named_parameters()}
        tensors = {name: each.bfloat16() if form == "BF16" else each for name, each in tensors.items()}
        model.config.save_pretrained(folder / form)
        importlib.import_module("safetensors.torch").save_file(tensors, folder / form / WEIGHTS)


def quantize(step: Path, form: str, start: Path) -> Path:
    """Write a step like the checkpoint that another tool has made of the run's start, and return its folder."""
    other_tool = importlib.import_module("workloads.quantized_checkpoints")
    if not (folder := step / form).exists():
        if form == RECOMPUTED:
            other_tool.write_quantized(step / "BF16", folder, "nvfp4")
        else:
            if not (start / form).exists():
                other_tool.write_quantized(start / "BF16", start / form, form)
            other_tool.write_like(step / "BF16", folder, start / form)
    return folder


def peaks_of(model: Any) -> Any:
    """Return the masters' largest magnitude in each module that has one global scale in an engine."""
    peaks: dict[str, float] = {}
    for name, weight in model.named_parameters():
        if name.endswith("_proj.weight"):
            module = FUSED.sub("", name)
            peaks[module] = max(peaks.get(module, 0), *(abs(float(each)) for each in weight.detach().aminmax()))
    return importlib.import_module("torch").tensor(list(peaks.values()))


def recomputed_scales(peaks: list[Any]) -> dict[str, float]:
    """Count how often a global scale that follows its module's BF16 peak changes, given `peaks_of` each step.

    Such changes are too rare to count well. The chance is that of the rounding model, for the peaks' real movements.
    """
    table = importlib.import_module("torch").stack(peaks)
    moves, served = table.diff(dim=0).abs(), table.bfloat16().float()
    spacings = 2.0 ** (table[:-1].log2().floor() - 7)
    return {
        "chances to change": moves.numel(),
        "changes": int(served.diff(dim=0).count_nonzero()),
        "median peak": float(table.median()),
        "mean movement": float(moves.mean()),
        "chance": float((moves / spacings).clamp(max=1).mean()),
    }


def rescaled_share(old: Path, new: Path) -> float:
    """Return the share of a checkpoint's bytes in the modules whose global scale has changed."""
    before, after = map(importlib.import_module("workloads.quantized_checkpoints").read_tensors, (old, new))
    modules = {name: FUSED.sub("", name).rpartition(".")[0] for name in after}
    changed = {modules[name] for name in after if name.endswith("scale_2") and not before[name].equal(after[name])}
    sizes = {name: int(each.nbytes) for name, each in after.items()}
    return sum(sizes[name] for name in after if modules[name] in changed) / sum(sizes.values())


def train(folder: Path, measured: int, peaks: list[Any]) -> Iterator[Path]:
    """Take GRPO-style steps (AdamW, lr 1e-6, FP32 masters). Yield the last warm-up step and `measured` more, saved.

    The reward is the length of a sampled answer in characters, which varies within every group. The first
    weights are saved as `start`, and `peaks` gets `peaks_of` each step from the middle of the warm-up on.
    """
    torch, transformers = map(importlib.import_module, ("torch", "transformers"))
    torch.manual_seed(0)
    torch.set_num_threads(1)
    tokenizer = transformers.AutoTokenizer.from_pretrained(MODEL)
    model = transformers.AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
    spread_masters(model)
    save(model, folder / "start", ("BF16",))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-6, fused=True)
    for step in range(1, WARM_UP_STEPS + measured + 1):
        prompt = tokenizer([f"On day {step} of the journey,"] * GROUP, return_tensors="pt")
        tokens = model.generate(**prompt, do_sample=True, min_new_tokens=NEW_TOKENS, max_new_tokens=NEW_TOKENS)
        answers = tokens[:, -NEW_TOKENS:]
        rewards = torch.tensor([float(len(text)) for text in tokenizer.batch_decode(answers)])
        advantages = (rewards - rewards.mean()) / (rewards.std() + 1e-6)
        log_probs = model(tokens).logits[:, -NEW_TOKENS - 1 : -1].log_softmax(-1).gather(-1, answers[..., None])
        (-advantages[:, None, None] * log_probs).mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if step >= WARM_UP_STEPS // 2:
            peaks.append(peaks_of(model))
        if step >= WARM_UP_STEPS:
            save(model, path := folder / f"step-{step}", ("FP32", "BF16"))
            yield path


def encode_ours(old: Path, new: Path, work: Path, bands: int = 1) -> Patch:
    """Run the daemon's encoder, with its hashing and its check by decoding. Hosts under `serve` get one band."""
    store = ChunkStore(work / "chunks")
    with scan(new) as source:
        layout = source.layout
        job_bytes, chunk_bytes = plan_sizes(layout.size, 1 / 150, MIN_CHUNKS, incremental=True)
        result = PatchEncoder(
            source,
            Parent(MappedFiles(old, layout, Files(), writable=False), b""),
            None,
            store,
            seal=lambda _, contents: contents,
            made=lambda _: None,
            advanced=lambda _: None,
            codec=CodecOptions(bands=bands),
            job_bytes=job_bytes,
            chunk_bytes=chunk_bytes,
            threads=1,
        ).run()

    def apply(folder: Path) -> None:
        files = MappedFiles(folder, layout, Files(), writable=True)
        for chunk in result.chunks:
            for batch in decode_chunk(store.get(chunk.name), files):
                batch.write(files)
        if b"".join(Checker(files.view(*block).data).digest() for block in layout.blocks()) != result.checks:
            raise SystemExit("the block checksums do not match")

    print(
        f"SmolLM2 {new.parent.name} {new.name}: {layout.size:,} bytes, {result.changed / result.elements:.3%} changed"
    )
    return sum(chunk.size for chunk in result.chunks), apply


def encode_arc(version: str, old: Path, new: Path, work: Path) -> Patch:
    """Run one version of ARC."""
    arc = importlib.import_module("fireworks_delta_compression")
    diff = work / version
    arc.delta_compress_files_to_file(
        src=str(old / WEIGHTS), dst=str(new / WEIGHTS), diff_file=str(diff), compression_format=version
    )

    def apply(folder: Path) -> None:
        arc.delta_decompress_inplace(base_path=str(folder / WEIGHTS), diff_path=str(diff), compression_format=version)

    return diff.stat().st_size, apply


def encode_xor(old: Path, new: Path, _work: Path) -> Patch:
    """XOR the two files and compress the result with zstd at level 1."""
    before, after = (np.memmap(folder / WEIGHTS, np.uint8, "r") for folder in (old, new))
    cuts = [slice(at, at + XOR_BYTES) for at in range(0, after.size, XOR_BYTES)]
    frames = [zstandard.compress((before[cut] ^ after[cut]).data, 1) for cut in cuts]

    def apply(folder: Path) -> None:
        target = np.memmap(folder / WEIGHTS, np.uint8, "r+")
        for cut, frame in zip(cuts, frames, strict=True):
            target[cut] ^= np.frombuffer(zstandard.decompress(frame), np.uint8)

    return sum(map(len, frames)), apply


Encoder = Callable[[Path, Path, Path], Patch]
OURS: dict[str, Encoder] = {"patchswarm": encode_ours}
ARC: dict[str, Encoder] = {version: partial(encode_arc, version) for version in ("arc_v2", "arc_v3")}
ALL: dict[str, Encoder] = {**OURS, "four bands": partial(encode_ours, bands=4), **ARC, "xor_zstd": encode_xor}


def compare(encoders: dict[str, Encoder], old: Path, new: Path, work: Path) -> dict[str, dict[str, float]]:
    """Measure each codec on one step. The receiver's time is the best of three."""
    cases = {}
    for name, encode in encoders.items():
        began = time.process_time()
        size, apply = encode(old, new, work)
        sender, receivers = time.process_time() - began, []
        for _ in range(3):
            copy = shutil.copytree(old, work / "receiver", dirs_exist_ok=True)
            began = time.process_time()
            apply(copy)
            receivers.append(time.process_time() - began)
            filecmp.clear_cache()
            if not filecmp.cmp(copy / WEIGHTS, new / WEIGHTS, shallow=False):
                raise SystemExit(f"{name} produced the wrong bytes")
        cases[name] = {"size": size, "sender CPU": sender, "receiver CPU": min(receivers)}
        print(f"  {name:11} {size:>11,} B, sender {sender:.2f} CPU s, receiver {min(receivers):.3f} CPU s", flush=True)
    return cases


def run_arc(quick: bool, report: dict[str, Any], targets: list[Target]) -> None:
    """Add the comparison to `report` and `targets`."""
    importlib.import_module("fireworks_delta_compression")  # fail before the training, and keep it out of the times
    with scratch() as work:
        peaks: list[Any] = []
        for old, new in pairwise(train(work, 1 if quick else 3, peaks)):
            cases = compare(ALL, old / "BF16", new / "BF16", work)
            others = {"FP32": compare(OURS, old / "FP32", new / "FP32", work)}
            for form in (*QUANTIZED, RECOMPUTED):
                pair = quantize(old, form, work / "start"), quantize(new, form, work / "start")
                others[form] = compare(OURS, *pair, work)
                others[form]["patchswarm"]["rescaled share"] = share = rescaled_share(*pair)
                print(f"  {share:.2%} of the bytes are in modules with a new global scale")
                if form != RECOMPUTED:
                    size = others[form]["patchswarm"]["size"] / cases["patchswarm"]["size"]
                    targets.append(Target(f"{form} patch over BF16 patch, {new.name}", size, 1.0, unit="x"))
                shutil.rmtree(pair[0])
            report[f"SmolLM2 {new.name}"] = {"BF16": cases, **others}
            for figure, ours in cases["patchswarm"].items():
                best = min(cases[name][figure] for name in ARC)
                targets.append(Target(f"{figure} over ARC's best, {new.name}", ours / best, 1.0, unit="x"))
            share = cases["patchswarm"]["size"] / others["FP32"]["patchswarm"]["size"]
            targets.append(Target(f"BF16 patch over FP32 patch, {new.name}", share, 0.01))
            shutil.rmtree(old)
    report["recomputed global scales"] = found = recomputed_scales(peaks)
    print("NVFP4's global scales, if recomputed:", ", ".join(f"{name} {value:.4g}" for name, value in found.items()))
