"""The README's quick start and the tutorial work as pasted into one shell. Only their ports are changed."""

import asyncio
import contextlib
import importlib
import json
import os
import re
import shutil
import signal

import numpy as np
import pytest
from local_fleet import COMMAND, clean_environment, free_port
from safetensors.numpy import load_file
from support import stand_in_engine

from .markdown import Page
from .plan import Run, plan_of


def script_of(name):
    """Join the blocks that the plan runs. A Python block is saved as train.py."""
    return "".join(
        block.text if block.language == "sh" else f"cat >train.py <<'EOF'\n{block.text}EOF\n"
        for block in Page(name).blocks
        if block.language in {"sh", "python"} and isinstance(plan_of(block), Run)
    )


async def paste(script, folder, ports):
    """Run a script in `folder`, stopping at the first failure, and return its output. Its background jobs must end."""
    ports |= {port: free_port() for port in set(re.findall(r"127\.0\.0\.1:(\d+)", script)) - set(ports)}
    script = re.sub(r"(?<=127\.0\.0\.1:)\d+", lambda port: str(ports[port[0]]), script)
    script = script.replace("curl -s ", "curl -sS --fail-with-body ")
    environment = {"PATH": f"{COMMAND.parent}:{os.environ['PATH']}", "TMPDIR": str(folder), "HF_HUB_OFFLINE": "1"}
    with (folder / "output").open("w") as output:
        shell = await asyncio.create_subprocess_exec(
            *("bash", "-eo", "pipefail", "-c", f"{script}wait"),
            cwd=folder,
            env=clean_environment() | environment,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    try:
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(shell.wait(), 540)
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(shell.pid, signal.SIGKILL)
    printed = (folder / "output").read_text()
    assert await shell.wait() == 0, printed + "".join(log.read_text()[-2000:] for log in folder.rglob("*.log"))
    return printed


@pytest.mark.timeout(600)
async def test_the_quick_start_sends_small_patches_and_ends_with_the_published_weights(root):
    printed = await paste(script_of("README.md"), root, {})

    whole, *patches = (int(size.replace(",", "")) for size in re.findall(r"version \d: ([\d,]+) bytes", printed))
    assert len(patches) == 2
    assert all(0 < size < whole / 100 for size in patches)
    weights = np.random.default_rng(0).normal(size=(2048, 2048)).astype(np.float16)
    for step in range(3):
        weights.flat[step::500] *= 1.001
    (pulled,) = root.glob("*/weights/*.safetensors")
    assert np.array_equal(load_file(pulled)["layer.weight"], weights)


@pytest.mark.timeout(600)
@pytest.mark.skipif(shutil.which("haproxy") is None, reason="HAProxy is not installed")
async def test_the_tutorial_trains_on_rollouts_from_each_published_version(root):
    """A tiny model replaces the download, and a stand-in for vLLM answers with the version folder that it loaded."""
    pytest.importorskip("transformers")
    pytest.importorskip("requests")
    importlib.import_module("real_engines.models").write_model(root / "model")
    stand_in_engine.install(root / "vllm")
    printed = await paste(script_of("docs/tutorial.md"), root, {})

    assert (root / "host.log").read_text().count('{"started"') == 1, "the trainer's way to save the config is no change"
    assert re.findall(r"version (\d), published (\d)", printed) == [("2", "3"), ("3", "4"), ("4", "5")]
    answers = [json.JSONDecoder().raw_decode(printed, found.start())[0] for found in re.finditer('{"id"', printed)]
    assert [(each["weight_version"], each["choices"][0]["text"][0]) for each in answers] == [("1", "1"), ("5", "5")]
