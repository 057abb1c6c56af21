"""Compare the gateway's delta pause with vLLM's own full reload of the same version, step by step.

With --moe, the model is a random MoE, and the engine takes relative deltas from a host that rebuilds on demand.
Installs vLLM as scripts/suites/engines does.
"""

from __future__ import annotations

import asyncio
import statistics
import time
import uuid
from pathlib import Path
from typing import Any

from huggingface_hub import snapshot_download
from local_fleet import LocalFleet, Node, scratch
from measuring.options import Parser
from measuring.processes import family, proc_bytes, total
from measuring.targets import Target, close
from real_engines import models
from real_engines.install import VERSIONS, device, install
from real_engines.launch import ROOT, RealEngine, isolate

from patchswarm.daemon.gateway.drivers.base import Load
from patchswarm.daemon.gateway.drivers.vllm import VllmEngine
from patchswarm.daemon.gateway.server import GatewayConfig, RunningGateway, serve_gateway
from patchswarm.daemon.gateway.update.switch import MoveInfo
from patchswarm.daemon.gateway.version_policy import Applied

STREAM = "policy"
TOKENS = 32
MOE_HIDDEN, MOE_SHARE = 512, 0.0015


def train(base: str, root: Path, steps: int) -> tuple[list[tuple[Path, float]], int]:
    """Take AdamW steps on FP32 masters. Return each BF16 checkpoint with its changed share, and the largest tensor."""
    import torch
    from safetensors.torch import save_file
    from transformers import AutoModelForCausalLM, AutoTokenizer

    model = AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32)
    text = AutoTokenizer.from_pretrained(base)((ROOT / "LICENSE").read_text(), return_tensors="pt").input_ids
    batches = text.split(TOKENS, dim=1)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-6, weight_decay=0, fused=True)
    checkpoints = []
    previous: dict[str, torch.Tensor] = {}
    for step in range(steps + 1):
        if step:
            batch = batches[step % (len(batches) - 1)]
            model(batch, labels=batch).loss.backward()
            optimizer.step()
            optimizer.zero_grad()
        tensors = {name: tensor.detach().bfloat16() for name, tensor in model.named_parameters()}
        changed = sum(int(torch.count_nonzero(tensors[name] != old)) for name, old in previous.items())
        folder = root / f"step{step}"
        model.config.save_pretrained(folder)
        save_file(tensors, folder / "model.safetensors")
        checkpoints.append((folder, changed / model.num_parameters()))
        previous = tensors
    return checkpoints, max(tensor.nbytes for tensor in previous.values())


def random_moe(root: Path, layers: int, steps: int) -> tuple[list[tuple[Path, float]], int]:
    """Return what `train` returns, for a MoE with 100 MB in each layer."""
    folders = [models.write_model(root / "step0", moe=True, hidden=MOE_HIDDEN, layers=layers, experts=32)]
    for step in range(1, steps + 1):
        folders.append(models.write_step(folders[-1], root / f"step{step}", seed=step, fraction=MOE_SHARE))
    return [(folder, MOE_SHARE) for folder in folders], 4 * MOE_HIDDEN**2


async def update(head: Node, gateway: RunningGateway, folder: Path) -> MoveInfo:
    version = (await asyncio.to_thread(head.client.publish, folder, stream=STREAM)).version
    async with asyncio.timeout(600):
        while not (moves := gateway.status().moves) or moves[-1].version != version:  # noqa: ASYNC110 -- no event
            await asyncio.sleep(0.05)
    if version > 1 and moves[-1].method != "delta":
        raise RuntimeError(f"version {version} was not loaded as a delta: {moves[-1].reason}")
    return moves[-1]


async def logprobs(driver: VllmEngine) -> Any:
    body = {"prompt": "The capital of France is", "max_tokens": 4, "temperature": 0, "logprobs": 5}
    answer = await driver.table("POST", "/v1/completions", body | {"cache_salt": uuid.uuid4().hex}, timeout_s=600)
    return answer["choices"][0]["logprobs"]


async def reload_s(driver: VllmEngine, folder: Path, version: int) -> float:
    """Time vLLM's own reload. This driver never uses the plugin, so our checks are not counted."""
    began_s = time.monotonic()
    await driver.pause(idle=False)
    await driver.load(Load(STREAM, str(folder), Applied(0, version, ""), None), full=False)
    await driver.resume()
    return time.monotonic() - began_s


def _heap_bytes(pid: int) -> int:
    return proc_bytes(pid, "status", "RssAnon")


async def memory_growth(engine: RealEngine, work: asyncio.Task[MoveInfo]) -> int:
    """Return the peak growth of the engine's anonymous memory during `work`, sampled every 2 ms."""
    assert engine.process is not None
    pids, samples = family(engine.process.pid), []
    while not work.done():
        samples.append(total(_heap_bytes, pids))
        await asyncio.sleep(0.002)
    await work
    return int(max(samples) - samples[0])


async def measure(
    head: Node, host: Node, engine: RealEngine, steps: list[tuple[Path, float]]
) -> tuple[list[dict[str, float]], int]:
    socket = host.home / "patchswarm.sock"
    config = GatewayConfig(
        engine="vllm", engine_url=engine.url, listen=("127.0.0.1", 0), socket=socket, stream=STREAM, delta_check=False
    )
    rows, patched = [], []
    async with VllmEngine(engine.url, load_timeout_s=600) as driver:
        async with serve_gateway(config) as gateway:
            await update(head, gateway, steps[0][0])
            for folder, changed in steps[1:-1]:
                patched.append((folder, changed, await update(head, gateway, folder), await logprobs(driver)))
            # Memory gets its own step, because sampling would disturb the timings.
            growth = await memory_growth(engine, asyncio.create_task(update(head, gateway, steps[-1][0])))
        # The reloads come last, because a gateway distrusts weights that someone else has loaded.
        for folder, changed, report, expected in patched:
            if host is not head and not report.relative:
                raise RuntimeError(f"version {report.version} needed files: {report.files_reason}")
            full_s = await reload_s(driver, folder, report.version)
            if await logprobs(driver) != expected:
                raise RuntimeError(f"version {report.version}: the delta and the reload give different logprobs")
            row = {"changed_percent": 100 * changed, "prepared_s": report.prepared_s}
            rows.append(row | {"delta_pause_s": report.paused_s, "full_pause_s": full_s})
            print("  ".join(f"{name} {value:.3f}" for name, value in rows[-1].items()), flush=True)
    return rows, growth


def main() -> int:
    parser = Parser("bench pause", __doc__)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_number("--moe", 0, "layers of 100 MB, instead of --model", least=0)
    parser.add_number("--steps", 7, "measured steps")
    options = parser.parse_args()
    install("vllm")
    base = options.model
    if not (options.moe or Path(base).is_dir()):
        base = snapshot_download(base, allow_patterns=["*.safetensors", "*config.json", "*.index.json", "tokenizer*"])
    isolate()
    with scratch() as root:
        if options.moe:
            steps, tensor_bytes = random_moe(root, options.moe, options.steps + 1)
            base = str(steps[0][0])
        else:
            steps, tensor_bytes = train(base, root, options.steps + 1)
        with LocalFleet(root) as fleet, RealEngine("vllm", Path(base), root / "engine") as engine:
            head = host = fleet.add_head()
            if options.moe:
                host = fleet.add("host", "local", "--rebuild", "on_demand")
            rows, growth = asyncio.run(measure(head, host, engine, steps))
    delta_s, full_s = (statistics.median(row[name] for row in rows) for name in ("delta_pause_s", "full_pause_s"))
    print(f"vLLM {VERSIONS['vllm']} on {device()}: median pause {delta_s:.3f} s by delta, {full_s:.3f} s in full")
    targets = [
        Target("delta pause / full pause", delta_s / full_s, 0.1 if options.moe else 0.25, unit="x"),
        Target("largest step", max(row["changed_percent"] for row in rows), 0.3, unit="%"),
        Target("extra host memory, against the largest tensor", growth / 1e6, tensor_bytes / 1e6, unit=" MB"),
    ]
    print(*targets, sep="\n")
    model = f"a random MoE of {options.moe} layers" if options.moe else options.model
    return close({"model": model, "device": device(), "steps": rows}, targets, options.json)
