"""Publish versions for the stand-in engine, start `serve` on it, and ask what it serves."""

import asyncio
import contextlib
import json
import sys

import numpy as np
from click.testing import CliRunner
from daemon.gateway.drivers.contract_engine import write_weights
from daemon.single import head_of, member_of
from local_fleet import COMMAND, clean_environment
from safetensors.numpy import save_file
from support.daemons.serving import Serve
from support.engines import stand_in_engine
from support.timing import until

from patchswarm.daemon.cli.app import main

REQUEST = {"model": "qwen", "prompt": "a", "max_tokens": 1}
UNKNOWN = "ValueError: The checkpoint has model type `qwen9` but Transformers does not recognize it"
GOOD = {"model_type": "qwen3"}
BAD = {"model_type": "qwen9", "fail": {"exit": 1, "error": f"{UNKNOWN} \x07"}}


async def publish(head, root, number, config=None, **options):
    folder = write_weights(root / f"step-{number}", number)
    (folder / "config.json").write_text(json.dumps(config or {"rope_theta": 1}))
    await head.publish("qwen", folder, **options)
    return folder


def patched(module, assignment):
    """Return a `patchswarm` command with one name changed. It is forked under `preload("patchswarm.daemon")`."""
    code = f"import patchswarm.{module} as m; m.{assignment}; from patchswarm.daemon.cli import main; main()"
    return sys.executable, "-P", "-c", code


def serve_on(socket, root, *options, command=(COMMAND,)):
    """Its engine ends no start while root/hold exists, and fails as root/fail says."""
    line = ["--stream", "qwen", "--engine", "vllm", "--engine-env", stand_in_engine.install(root / "env", forked=True)]
    line += ["--home", root / "none", "--socket", socket, *options]
    line += ["--", "--hold", root / "hold", "--fail", root / "fail"]
    environment = clean_environment() | {"HOME": str(root)}
    environment.pop("XDG_CACHE_HOME", None)
    return Serve(root, line, environment, command=command)


def events(serve, name):
    return [event for event in map(json.loads, serve.output.splitlines()) if name in event]


def starts(serve):
    lines = [json.loads(line)["message"] for line in serve.log.splitlines() if line.startswith("{")]
    return [int(line.split()[-1]) for line in lines if line.startswith("starting vllm")]


async def outcome(session, url, **constraint):
    """Return an answer's label and the weights that really made it, or else the status and the error's type."""
    async with session.post(f"{url}/v1/completions", json=REQUEST | {"weight_version": constraint}) as response:
        answer = await response.json()
    if response.status != 200:
        print(answer)
        return response.status, answer.get("error", answer)["type"]
    return int(answer["weight_version"]), int(answer["choices"][0]["text"])


def generated(serve):
    return outcome(serve.session, serve.url)


async def printed(head, *line):
    where = ["--stream", "qwen", "--home", str(head.home.root)]
    return (await asyncio.to_thread(CliRunner().invoke, main, [*line, *where])).output


async def until_fleet(head, condition):
    """Wait for the table of `patchswarm fleet` to meet a condition."""

    async def is_met():
        return condition(await printed(head, "fleet"))

    await until(is_met)


class StandInRun:
    """Publishes versions that the stand-in engine can load, and starts `serve` on them."""

    def __init__(self, root, head, member):
        self.root, self.head, self.member, self.count = root, head, member, 0
        self.fail = root / "fail"

    async def publish(self, config=GOOD, tensor="embed", *, numbered=True, first=0.0, **options):
        """Unless they are `numbered`, versions differ only in their tensors, and the stand-in names them by slot."""
        self.count += 1
        folder = self.root / f"step-{self.count}"
        folder.mkdir()
        save_file({tensor: np.array([first, *[self.count] * 7], np.float32)}, folder / "model.safetensors")
        if numbered:
            (folder / "weights.txt").write_text(str(self.count))
        if config is not None:
            (folder / "config.json").write_text(json.dumps(config))
        await self.head.publish("qwen", folder, **options)

    def serve(self, *options, node=None):
        return serve_on((node or self.member).config.local.socket, self.root, *options)

    def fleet_says(self, text):
        return until_fleet(self.head, lambda table: text in table)

    def copies(self):
        return list(self.root.glob(".cache/patchswarm/serve/*/.*.older"))


@contextlib.asynccontextmanager
async def cluster_of(root, **storage):
    async with head_of(root, min_interval_s=0.0) as head, member_of(head, root, **storage) as member:
        yield StandInRun(root, head, member)
