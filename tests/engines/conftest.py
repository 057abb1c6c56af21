"""A real daemon and gateway in front of an engine: the stand-ins by default, the real ones under scripts/test_engines.

Each engine starts from the checkpoint `final`, and its first output is the oracle. Tests move it to other weights and
back, so one start serves as both the fresh engine and the updated one.
"""

import contextlib
import json
import os
import urllib.request
import uuid
from types import SimpleNamespace

import pytest
from daemon.gateway.drivers.contract_engine import write_weights
from daemon.gateway.drivers.contract_sglang import ContractSglang
from daemon.gateway.drivers.contract_vllm import ContractVllm
from daemon.single import until
from real_engines.launch import RealEngine

from daemon.gateway import host

REAL = os.environ.get("PATCHSWARM_TEST_ENGINES", "").split()
KEY = "engine-key-0123456789"
HEADERS = {"Authorization": f"Bearer {KEY}", "Content-Type": "application/json"}
LOADER = "--custom-weight-loader patchswarm.daemon.local.engines.sglang_loader.load"
ARGUMENTS = {
    "vllm-dense": '--enable-lora --max-lora-rank 8 --weight-transfer-config {"backend":"patchswarm"}',
    "vllm-noplugin": "",
    "vllm-moe": "",
    "vllm-fp8": "",
    "vllm-blockfp8": "",
    "vllm-tp2": "--tensor-parallel-size 2",
    "sglang-dense": LOADER,
    "sglang-noplugin": "",
    "sglang-lora": "--enable-lora --max-lora-rank 8 --lora-target-modules o_proj --lora-backend torch_native",
    "sglang-moe": "",
    "sglang-tp2": "--tp-size 2",
}

collect_ignore = [] if REAL else ["test_real.py"]


def pytest_generate_tests(metafunc):
    """Run each test on the engine setups that its class or module names in SETUPS."""
    wanted = (metafunc.cls or metafunc.module).SETUPS
    names = [name for name in ARGUMENTS if name.endswith(wanted) and name.startswith(tuple(REAL))]
    metafunc.parametrize("setup", names if REAL else ["vllm-standin", "sglang-standin"])


def pytest_collection_modifyitems(items):
    """Group the tests by setup, so that each real engine starts once."""
    if REAL:
        items[:] = [item for item in items if item.callspec.params["setup"] in ARGUMENTS]
        items.sort(key=lambda item: item.callspec.params["setup"])


def probe(**fields):
    """A greedy request that shares no cached prefix, because a cache hit changes the rounding."""
    body = {"model": "model", "prompt": "The weights of this model are", "max_tokens": 8, "temperature": 0}
    return body | {"logprobs": 1, "ignore_eos": True, "cache_salt": uuid.uuid4().hex} | fields


def output(answer):
    choice = answer["choices"][0]
    return choice["text"], (choice.get("logprobs") or {}).get("token_logprobs")


def write_checkpoints(folder, setup):
    """`first`, `middle` and `final` are small steps apart; `other` is unrelated."""
    models = pytest.importorskip("real_engines.models")
    paths = {"final": models.write_model(folder / "final", moe="moe" in setup)}
    paths["other"] = models.write_model(folder / "other", moe="moe" in setup, seed=1)
    paths["middle"] = models.write_step(paths["final"], folder / "middle", seed=2)
    paths["first"] = models.write_step(paths["middle"], folder / "first", seed=3)
    if "fp8" in setup:
        quantize = models.write_fp8_view if "block" in setup else models.write_fp8
        paths = {name: quantize(path, folder / f"{name}-fp8") for name, path in paths.items()}
    for number, path in enumerate(paths.values()):
        write_weights(path, number)  # what the stand-ins load
    return SimpleNamespace(**paths)


@pytest.fixture(scope="session")
def real_engine(tmp_path_factory):
    """Return a function that gives a setup's engine, checkpoints and oracle. One engine runs at a time."""
    current = {}
    with contextlib.ExitStack() as stack:

        def get(setup):
            if setup not in current:
                stack.close()
                current.clear()
                current[setup] = None
                folder = tmp_path_factory.mktemp(setup)
                checkpoints = write_checkpoints(folder, setup)
                options = {"key": KEY, "plugin": "noplugin" not in setup, "arguments": ARGUMENTS[setup].split()}
                if setup == "sglang-tp2":  # on a CPU it wants a NUMA node or a core list per rank
                    cores = os.sched_getaffinity(0)
                    options["environment"] = {"SGLANG_CPU_OMP_THREADS_BIND": f"{min(cores)}|{max(cores)}"}
                engine = stack.enter_context(RealEngine(setup.split("-")[0], checkpoints.final, folder, **options))
                request = urllib.request.Request(f"{engine.url}/v1/completions", json.dumps(probe()).encode(), HEADERS)
                with urllib.request.urlopen(request) as response:
                    current[setup] = engine, checkpoints, output(json.load(response))
            assert current[setup], f"{setup} did not start"
            return current[setup]

        yield get


@pytest.fixture
def started(setup, real_engine):
    return real_engine(setup) if REAL else None


class Rig:
    """An engine with its checkpoints, a daemon, and a gateway."""

    def __init__(self, head, engine, checkpoints, fresh):
        self.head, self.engine, self.checkpoints, self.fresh = head, engine, checkpoints, fresh
        self.stack = contextlib.AsyncExitStack()

    async def restart_gateway(self, **settings):
        await self.stack.aclose()
        settings = {"engine": self.engine.kind, "engine_url": self.engine.url, "engine_keys": (KEY,)} | settings
        self.gateway = await self.stack.enter_async_context(
            host.gateway(self.head.config.local.socket, watch_s=0.5, **settings)
        )

    async def update(self, checkpoint, stream=host.STREAM):
        """Publish a checkpoint. Return the gateway's report, or its error as text."""
        before = self.gateway.status
        await self.head.publish(stream, checkpoint)
        await self.until(lambda now: now.moves != before.moves or now.last_error not in {None, before.last_error})
        return self.gateway.status.last_error or self.gateway.status.moves[-1]

    async def until(self, condition):
        await until(lambda: condition(self.gateway.status), 240)

    async def ask(self, path, body=None, **options):
        return await self.gateway.ask(path, body, headers=HEADERS, **options)

    async def ask_engine(self, path, body=None):
        return await host.Gateway(self.engine.url, self.gateway.session, None).ask(path, body, headers=HEADERS)

    async def output(self, version, **fields):
        """Return tokens and logprobs from the gateway, or from the engine itself if `version` is None."""
        if version is None:
            return output((await self.ask_engine("/v1/completions", probe(**fields))).json())
        answer = await self.ask("/v1/completions", probe(weight_version={"exact_version": version}, **fields))
        assert answer.status == 200, answer.body
        assert answer.json()["weight_version_start"] == answer.json()["weight_version_end"] == version
        return output(answer.json())


@pytest.fixture
async def rig(setup, started, head, tmp_path):
    """A gateway whose engine serves the checkpoint `first` as version 1."""
    async with contextlib.AsyncExitStack() as stack:
        if started is None:
            checkpoints = write_checkpoints(tmp_path, setup)
            standin = (ContractVllm if "vllm" in setup else ContractSglang)(checkpoints.final, KEY)
            started = await stack.enter_async_context(standin), checkpoints, ("0 " * 8, None)
        rig = Rig(head, *started)
        await stack.enter_async_context(rig.stack)
        await head.publish(host.STREAM, rig.checkpoints.first)
        await rig.restart_gateway()
        await rig.until(lambda status: status.moves or status.last_error)
        assert rig.gateway.status.last_error is None
        yield rig
