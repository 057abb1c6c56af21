"""Measure the patches of real training steps of SmolLM2, beside Fireworks' ARC and XOR + zstd, and in four formats.

Every codec goes from safetensors files to a patch, and then patches a copy of the old file in place, which must equal
the new one. ARC is the `fireworks-delta-compression` package itself. Times are CPU seconds of all threads.
"""

from __future__ import annotations

import filecmp
import importlib
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import zstandard
from targets import Target

from patchswarm.daemon.publish.chunk_sizing import plan_sizes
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
FP8_BLOCK = 64
"""SmolLM2's width of 576 is not a multiple of the usual 128."""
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


def save(model: Any, folder: Path) -> None:
    """Write the model to the subfolders FP32, BF16, FP8 and UE8M0, which is FP8 with power-of-two scales."""
    safetensors, fp8 = map(importlib.import_module, ("safetensors.torch", "patchswarm.daemon.trainer.quantization.block_fp8"))
    masters = {name: weight.detach() for name, weight in model.named_parameters()}
    served = {name: weight.bfloat16() for name, weight in masters.items()}
    forms = {"FP32": masters, "BF16": served, "FP8": dict(served), "UE8M0": dict(served)}
    for name in (name for name in served if name.endswith("_proj.weight")):
        for form in ("FP8", "UE8M0"):
            pair = fp8.quantize(served[name], FP8_BLOCK, power_of_two=form == "UE8M0")
            forms[form][name], forms[form][f"{name}_scale_inv"] = pair
    for form, tensors in forms.items():
        (folder / form).mkdir(parents=True)
        safetensors.save_file(tensors, folder / form / WEIGHTS)


def train(folder: Path, measured: int) -> Iterator[Path]:
    """Take GRPO-style steps (AdamW, lr 1e-6, FP32 masters). Yield the last warm-up step and `measured` more, saved.

    The reward is the length of a sampled answer in characters, which varies within every group.
    """
    torch, transformers = map(importlib.import_module, ("torch", "transformers"))
    torch.manual_seed(0)
    torch.set_num_threads(1)
    tokenizer = transformers.AutoTokenizer.from_pretrained(MODEL)
    model = transformers.AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
    spread_masters(model)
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
        if step >= WARM_UP_STEPS:
            save(model, path := folder / f"step-{step}")
            yield path


def encode_ours(old: Path, new: Path, work: Path) -> Patch:
    """Run the daemon's encoder, with its hashing and its check by decoding."""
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
            codec=CodecOptions(),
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
    with tempfile.TemporaryDirectory(prefix="arc-", dir="/dev/shm") as folder:
        work = Path(folder)
        for old, new in pairwise(train(work, 1 if quick else 3)):
            cases = compare({**OURS, **ARC, "xor_zstd": encode_xor}, old / "BF16", new / "BF16", work)
            others = {form: compare(OURS, old / form, new / form, work) for form in ("FP8", "UE8M0", "FP32")}
            report[f"SmolLM2 {new.name}"] = {"BF16": cases, **others}
            for figure, ours in cases["patchswarm"].items():
                best = min(cases[name][figure] for name in ARC)
                targets.append(Target(f"{figure} over ARC's best, {new.name}", ours / best, 1.0, unit="x"))
            share = cases["patchswarm"]["size"] / others["FP32"]["patchswarm"]["size"]
            targets.append(Target(f"BF16 patch over FP32 patch, {new.name}", share, 0.01))
            shutil.rmtree(old)
