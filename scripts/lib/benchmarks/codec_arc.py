"""Compare the codec with Fireworks' ARC v2 and v3 on real training steps of SmolLM2.

Every codec goes from safetensors files to a patch, and then patches a copy of the old file in place and verifies all of
the result. ARC is the `fireworks-delta-compression` package itself. Times are CPU seconds of all threads.
"""

from __future__ import annotations

import filecmp
import importlib
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any

from targets import Target

from patchswarm.daemon.publish.chunk_sizing import plan_sizes
from patchswarm.protocol.codec.chunk import CodecOptions, apply_chunk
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

Patch = tuple[int, Callable[[Path], None]]
"""A patch's size in bytes, and a function that applies it to a checkpoint directory."""


def train(folder: Path, steps: int, kept: int) -> Iterator[Path]:
    """Take GRPO-style steps (AdamW, lr 1e-6, FP32 masters) and yield the last `kept` BF16 checkpoints.

    The reward is the length of a sampled answer in characters, which varies within every group.
    """
    torch, transformers, safetensors = map(importlib.import_module, ("torch", "transformers", "safetensors.torch"))
    torch.manual_seed(0)
    torch.set_num_threads(1)
    tokenizer = transformers.AutoTokenizer.from_pretrained(MODEL)
    model = transformers.AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-6, fused=True)
    for step in range(steps):
        prompt = tokenizer([f"On day {step + 1} of the journey,"] * GROUP, return_tensors="pt")
        tokens = model.generate(**prompt, do_sample=True, min_new_tokens=NEW_TOKENS, max_new_tokens=NEW_TOKENS)
        answers = tokens[:, -NEW_TOKENS:]
        rewards = torch.tensor([float(len(text)) for text in tokenizer.batch_decode(answers)])
        advantages = (rewards - rewards.mean()) / (rewards.std() + 1e-6)
        log_probs = model(tokens).logits[:, -NEW_TOKENS - 1 : -1].log_softmax(-1).gather(-1, answers[..., None])
        (-advantages[:, None, None] * log_probs).mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if step >= steps - kept:
            (path := folder / f"step-{step + 1}").mkdir()
            served = {name: weight.detach().bfloat16() for name, weight in model.named_parameters()}
            safetensors.save_file(served, path / WEIGHTS)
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
            apply_chunk(store.get(chunk.name), files.resolve)
        if b"".join(Checker(files.view(*block).data).digest() for block in layout.blocks()) != result.checks:
            raise SystemExit("the block checksums do not match")

    print(f"SmolLM2 {new.name}: {layout.size:,} bytes, {result.changed / result.elements:.2%} changed")
    return sum(chunk.size for chunk in result.chunks), apply


def encode_arc(arc: Any, version: str, old: Path, new: Path, work: Path) -> Patch:
    """Run one version of ARC."""
    diff = work / version
    arc.delta_compress_files_to_file(
        src=str(old / WEIGHTS), dst=str(new / WEIGHTS), diff_file=str(diff), compression_format=version
    )

    def apply(folder: Path) -> None:
        arc.delta_decompress_inplace(base_path=str(folder / WEIGHTS), diff_path=str(diff), compression_format=version)

    return diff.stat().st_size, apply


def compare(old: Path, new: Path, work: Path) -> dict[str, dict[str, float]]:
    """Measure each codec on one step. The receiver's time is the best of three."""
    arc = importlib.import_module("fireworks_delta_compression")
    cases = {}
    for name in ("patchswarm", "arc_v2", "arc_v3"):
        began = time.process_time()
        size, apply = encode_ours(old, new, work) if name == "patchswarm" else encode_arc(arc, name, old, new, work)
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
    with tempfile.TemporaryDirectory(prefix="arc-", dir="/dev/shm") as folder:
        versions = list(train(Path(folder), *((4, 2) if quick else (8, 3))))
        for old, new in pairwise(versions):
            cases = report[f"SmolLM2 {new.name}"] = compare(old, new, Path(folder))
            for figure, ours in cases["patchswarm"].items():
                best = min(cases[name][figure] for name in ("arc_v2", "arc_v3"))
                targets.append(Target(f"{figure} over ARC's best, {new.name}", ours / best, 1.0, unit="x"))
