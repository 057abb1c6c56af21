"""A `vllm` or `sglang` program for `patchswarm serve` to start: a contract server with a worker that outlives it.

It prints one JSON line for its start, for each reload and for SIGTERM. With `--exit CODE` it fails instead. With
`--hold FILE`, it finishes no start or request while that file exists. With a `--node-rank` above 0, it only prints the
weights that it started on. It also fails as the JSON in the file of `--fail FILE` says, or else the key `fail` in the
model's config.json: it prints `error`, and then exits with `exit`, or hangs if there is none. `weights` lists the
only versions on which it fails. With `--stall N`, a request for N tokens makes three, and then waits to be aborted.
If the nodes are given a port to meet on, the first one comes up only after the others have read their weights.
Given `--logprobs-mode`, vLLM reports that and its context.
"""

import argparse
import asyncio
import contextlib
import json
import os
import signal
import socket
import struct
import subprocess
import sys
import time
from pathlib import Path

TESTS = Path(__file__).parents[2]
TOO_LONG = "max_model_len is too large"
NO_ROOM = "CUDA out of memory"


def install(prefix, *, forked=False):
    """Make `prefix` an environment with both programs, and return it. See forking.py for `forked`."""
    (prefix / "bin").mkdir(parents=True, exist_ok=True)
    for kind in ("vllm", "sglang"):
        new = prefix / "bin" / f"{kind}.new"  # another host may be starting the program
        new.write_text(f'#!/bin/sh\nexec {sys.executable} -P {__file__} {kind} "$@"{" # forked" * forked}\n')
        new.chmod(0o755)
        new.replace(new.with_suffix(""))
    return prefix


def say(**event):
    print(json.dumps(event), flush=True)


def read_weights(path):
    """The number in weights.txt, or the version in the slot's name. A restored copy has it as its last float."""
    if (Path(path) / "weights.txt").exists():
        return int((Path(path) / "weights.txt").read_text())
    file = next(Path(path).glob("*.safetensors")).resolve()
    if file.parent.name == "files":
        return int(*struct.unpack("<f", file.read_bytes()[-4:]))
    return int(file.parent.name.removeprefix("v"))


def fail_as_told(given):
    if given.max_model_len > 2**20:
        print(f"ValueError: {TOO_LONG}", file=sys.stderr, flush=True)
        os._exit(1)
    if given.max_lora_rank > 128:
        print(f"RuntimeError: {NO_ROOM}", file=sys.stderr, flush=True)
        os._exit(1)
    config = Path(given.model_path or given.model, "config.json")
    told = json.loads(config.read_text()).get("fail") if config.exists() else None
    if told := json.loads(given.fail.read_text()) if given.fail and given.fail.exists() else told:
        if "weights" in told and read_weights(config.parent) not in told["weights"]:
            return
        print(told.get("error", ""), file=sys.stderr, flush=True)
        if "exit" not in told:
            time.sleep(600)
        if told["exit"] < 0:
            os.kill(os.getpid(), -told["exit"])
        os._exit(told["exit"])


def meet_other_nodes(given):
    host, _, port = (given.dist_init_addr or f"{given.master_addr}:{given.master_port}").rpartition(":")
    while port and given.node_rank:
        with contextlib.suppress(ConnectionError), socket.create_connection((host, int(port))):
            return
        time.sleep(0.02)
    if port:
        with socket.create_server((host, int(port))) as server:
            for _ in range(given.nnodes - 1):
                server.accept()[0].close()


async def run(given):
    sys.path.insert(0, str(TESTS))
    from aiohttp import web

    from daemon.gateway.drivers import contract_sglang, contract_vllm

    def reload(path):
        say(reloaded=path)
        return read_weights(path)

    started = asyncio.Event()

    async def health(_request):
        if not (given.hold and given.hold.exists()):
            started.set()
        return web.Response(status=200 if started.is_set() else 503)

    contract_vllm.read_weights = contract_sglang.read_weights = reload

    class Engine(contract_vllm.ContractVllm if given.kind == "vllm" else contract_sglang.ContractSglang):
        def routes(self, app):
            super().routes(app)
            app.router.add_get("/health", health)

        async def server_info(self, request):
            response = await super().server_info(request)
            if not (given.logprobs_mode and request.query):
                return response
            model = {"logprobs_mode": given.logprobs_mode, "max_model_len": given.max_model_len}
            return web.json_response(
                {"vllm_config": json.loads(response.text)["vllm_config"] | {"model_config": model}}
            )

        async def tokens(self, rid, count):
            while given.hold and given.hold.exists():  # noqa: ASYNC110
                await asyncio.sleep(0.02)
            async for token in super().tokens(rid, count):
                yield token
                if (count, self.running[rid]) == (given.stall, 3):
                    await self.until(lambda: rid in self.aborted)

        def _output(self, *arguments):
            return super()._output(*arguments).replace(b'"routed_experts":"AAEC/+==",', b"")  # slime checks their size

    if given.node_rank:
        say(rank=given.node_rank, weights=read_weights(given.model_path or given.model))
    meet_other_nodes(given)
    if given.node_rank:
        await asyncio.Event().wait()

    engine = Engine(given.model_path or given.model, os.environ.get("SGLANG_ADMIN_API_KEY", ""))
    engine.port = given.port
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    async with engine:
        engine.weights, engine.max_lora_rank = read_weights(engine.model), given.max_lora_rank
        await stop.wait()
        say(stopped=True)


def command_line():
    """Return the parser of what `run` is given. The Kubernetes lab's engine uses it too."""
    parser = argparse.ArgumentParser(allow_abbrev=False)
    for name in ("kind", "command", "--model-path"):
        parser.add_argument(name)
    parser.add_argument("model", nargs="?")
    parser.add_argument("--port", type=int)
    parser.add_argument("--node-rank", type=int, default=0)
    parser.add_argument("--nnodes", type=int, default=1)
    for name in ("--master-addr", "--master-port", "--dist-init-addr"):
        parser.add_argument(name, default="")
    parser.add_argument("--logprobs-mode")
    parser.add_argument("--max-model-len", type=int, default=2**20)
    parser.add_argument("--max-lora-rank", type=int, default=16)
    parser.add_argument("--exit", type=int)
    parser.add_argument("--stall", type=int)
    parser.add_argument("--hold", type=Path)
    parser.add_argument("--fail", type=Path)
    return parser


if __name__ == "__main__":
    arguments = command_line().parse_known_args()[0]
    worker = subprocess.Popen(["sleep", "600"], start_new_session=True)
    ours = ("PATCHSWARM", "NOTIFY", "WATCHDOG", "VLLM", "SGLANG")
    say(started=sys.argv[1:], worker=worker.pid, variables=sorted(name for name in os.environ if name.startswith(ours)))
    if arguments.exit is not None:
        os._exit(arguments.exit)
    fail_as_told(arguments)
    asyncio.run(run(arguments))
    os._exit(0)
