"""A real daemon and gateway in front of an engine: stand-ins by default, real ones under scripts/suites/engines.

Most engines start from the checkpoint `final`, and their first output is the oracle. Tests move them to other weights
and back, so one start serves as both the fresh engine and the updated one. The model families get two starts.
"""

import base64
import contextlib
import io
import json
import os
import urllib.request
import uuid
from types import SimpleNamespace

import pytest
from daemon.gateway.drivers.contract_engine import write_weights
from daemon.gateway.drivers.contract_sglang import ContractSglang
from daemon.gateway.drivers.contract_vllm import ContractVllm
from daemon.single import member_of
from real_engines.install import device
from real_engines.launch import RealEngine
from support.timing import until

from daemon.gateway import host

REAL = os.environ.get("PATCHSWARM_TEST_ENGINES", "").split()
KEY = "engine-key-0123456789"
HEADERS = {"Authorization": f"Bearer {KEY}", "Content-Type": "application/json"}
LOADER = "--custom-weight-loader patchswarm.daemon.local.engines.sglang_loader.load"
ARGUMENTS = {
    "vllm-dense": '--enable-lora --max-lora-rank 8 --weight-transfer-config {"backend":"patchswarm"}',
    "vllm-noplugin": "",
    "vllm-moe": "",
    "vllm-moe-routing": "--enable-return-routed-experts",
    "vllm-fp8": "",
    "vllm-blockfp8": "",
    "vllm-tp2": "--tensor-parallel-size 2",
    "vllm-dp2-parallel": "--data-parallel-size 2",
    "vllm-moe-dp2-ep2-parallel": "--data-parallel-size 2 --api-server-count 1 --enable-expert-parallel",
    "vllm-pp2-parallel": "--pipeline-parallel-size 2",
    "sglang-dp2-parallel": "--dp-size 2",
    "sglang-moe-attention-dp2-parallel": "--tp-size 2 --attn-dp-size 2",
    "sglang-moe-pp2-parallel": "--pp-size 2",
    "vllm-mtp-draft": "" if device() == "cpu" else '--speculative-config {"method":"mtp","num_speculative_tokens":1}',
    "sglang-mtp-draft": "--speculative-algorithm EAGLE --speculative-num-steps 1 --speculative-eagle-topk 1 "
    "--speculative-num-draft-tokens 2 --skip-server-warmup",
    "sglang-dense": LOADER,
    "sglang-noplugin": "",
    "sglang-lora": "--enable-lora --max-lora-rank 8 --lora-target-modules o_proj",
    "vllm-moe-adapter-forms": "--enable-lora --max-lora-rank 8 --enable-lora-embedding-modules",
    "sglang-moe-adapter-forms": "--enable-lora --max-lora-rank 8 --lora-target-modules all",
    "vllm-offloaded": "--cpu-offload-gb 1",
    "sglang-offloaded": "--cpu-offload-gb 1",
    "sglang-moe": "",
    "sglang-placed-moe": "--ep-num-redundant-experts 2 "
    '--init-expert-location {"physical_to_logical_map":[[2,0,3,1,0,3],[1,3,3,2,0,2]]}',
    "sglang-moe-routing": "--enable-return-routed-experts",
    "sglang-tp2": "--tp-size 2",
    "vllm-tp2-hanging": "--tensor-parallel-size 2",
    "vllm-noplugin-tp2-hanging": "--tensor-parallel-size 2",
    "sglang-tp2-hanging": "--tp-size 2",
    "sglang-noplugin-tp2-hanging": "--tp-size 2",
    "vllm-requantizing": "",
    "vllm-caching": "",
    "vllm-ranks": "",
    "vllm-two-hosts": "",
    "vllm-served": "",
    "vllm-adapter-training": "",
    "vllm-two-formats": "",
    "sglang-served": "",
    "vllm-moe-served-once": "",
    "sglang-moe-tp2-served-once": "--tp-size 2",
    "vllm-mtp-full-gpu": "",
    "sglang-tp2-watchdog": "--watchdog-timeout 10 --tp-size 2",
    "vllm-tp2-nodes": "--tensor-parallel-size 2 --distributed-executor-backend mp",
    "vllm-pp2-each_step-nodes": "--pipeline-parallel-size 2 --distributed-executor-backend mp",
    "vllm-moe-dp2-ep2-nodes": "--data-parallel-size 2 --api-server-count 1 --enable-expert-parallel",
    "sglang-moe-tp2-nodes": "--tp-size 2",
    "vllm-tp2-slurm": "--tensor-parallel-size 2",
    "vllm-layouts": "",
    "sglang-layouts": "",
    "vllm-deepseek_v3-blockfp8-family": '--weight-transfer-config {"backend":"patchswarm"}',
}
FAMILIES = {
    "vllm": "llama gemma3_text mixtral glm4_moe deepseek_v3 gpt_oss qwen3_next llava",
    "sglang": "llama gemma3_text mixtral glm4_moe",
}
ARGUMENTS |= {f"{kind}-{name}-family": "" for kind, names in FAMILIES.items() for name in names.split()}
ARGUMENTS |= {"vllm-sessions": "", "sglang-sessions": "--max-total-tokens 16384"}
ARGUMENTS |= {"vllm-storing": "", "sglang-storing": "--enable-response-store"}
ARGUMENTS |= {f"{kind}-{name}-check": "" for kind in FAMILIES for name in ("dense", "faulty")}
ARGUMENTS |= {"vllm-dense-tutorial": "", "vllm-dense-fp8-defaults": "", "sglang-dense-defaults": ""}
ARGUMENTS |= {f"{kind}-moe-defaults": "" for kind in FAMILIES if device() == "cuda"}
ARGUMENTS |= {"vllm-vision": "--logprobs-mode processed_logprobs --trust-request-mm-kwargs", "sglang-vision": ""}
FP32 = '--hf-overrides {"head_dtype":"float32","moe_router_dtype":"float32"}'
ARGUMENTS |= {f"vllm-{name}-fp32-family": FP32 for name in ("deepseek_v3", "vision")}
ARGUMENTS |= {f"{name}-quantized": "" for name in ("vllm-mixed", "vllm-nvfp4", "sglang-fp8")}
ARGUMENTS |= dict.fromkeys(("vllm-deep", "sglang-deep", "vllm-deep-59-hiding", "vllm-deep-23-hiding"), "")
ARGUMENTS |= {"vllm-moe-tp2-deep": "--tensor-parallel-size 2", "vllm-mla-deep": ""}
ARGUMENTS |= {"vllm-sampler": "--logprobs-mode processed_logprobs --max-logprobs 32", "sglang-sampler": ""}
CACHE_REPORT = {"vllm": "--enable-prompt-tokens-details", "sglang": "--enable-cache-report"}
LOADS = {
    "vllm": "Loading weights took|Reloading and processing weights took",
    "sglang": "Load weight begin|Update engine weights online from disk begin",
}
"""What each engine logs when it loads weights."""
VLLM_REPLICAS = {
    "VLLM_CPU_SIM_MULTI_NUMA": "1",
    "VLLM_CPU_OMP_THREADS_BIND": "auto",
    "VLLM_ALLOW_RUNTIME_LORA_UPDATING": "False",
}
RESTARTED = ("family", "draft")
"""Setups whose engine starts on `final` for the oracle, and then on `first`."""
SAMPLED = ("family", "draft", "quantized", "parallel")
"""Setups whose delta check takes a sample, although that is most of a tiny model."""
KERNELS = ("requantizing", "caching", "hiding")
"""Variants of the block-FP8 test kernel that behave as some GPU kernels do."""

NEED_ENGINES = ["test_real.py", "test_families.py", "test_data_parallel.py", "test_drafts.py", "test_layouts.py"]
NEED_ENGINES += ["test_preemption.py", "test_verl_requests.py", "test_doubts.py", "test_partial_blocks.py"]
NEED_ENGINES += ["test_full_gpus.py", "test_watchdog.py", "test_stored_state.py", "test_probes.py"]
NEED_ENGINES += ["test_on_demand.py", "test_hangs.py", "test_nodes.py", "test_turns.py", "test_slurm.py"]
NEED_ENGINES += ["test_sessions.py", "test_load.py", "test_check.py", "test_coverage.py", "test_releases.py"]
NEED_ENGINES += ["test_verl_images.py", "test_recipe_settings.py", "test_declared_settings.py", "test_top_logprobs.py"]
NEED_ENGINES += ["test_quantized.py", "test_fleet_events.py", "test_tutorial.py", "test_declared_flags.py"]
NEED_ENGINES += ["test_adapter_forms.py", "test_adapter_training.py", "test_serve_adapters.py", "test_formats.py"]
collect_ignore = [] if REAL else [*NEED_ENGINES, "test_serve.py", "test_vouch.py", "test_layer_sample.py"]


def pytest_generate_tests(metafunc):
    """Run each test on the engine setups that its class or module names in SETUPS."""
    wanted = (metafunc.cls or metafunc.module).SETUPS
    names = [name for name in ARGUMENTS if name.endswith(wanted) and name.startswith(tuple(REAL))]
    kinds = [kind for kind in FAMILIES if any(name.startswith(kind) for name in ARGUMENTS if name.endswith(wanted))]
    metafunc.parametrize("setup", names if REAL else [f"{kind}-standin" for kind in kinds])


def pytest_collection_modifyitems(items):
    """Group the tests by setup, so that each real engine starts once."""
    if REAL:
        items[:] = [item for item in items if item.callspec.params["setup"] in ARGUMENTS]
        items.sort(key=lambda item: item.callspec.params["setup"])


def probe(**fields):
    """A greedy request that shares no cached prefix, because a cache hit changes the rounding."""
    body = {"model": "model", "prompt": "The weights of this model are", "max_tokens": 8, "temperature": 0}
    return body | {"logprobs": 1, "ignore_eos": True, "cache_salt": uuid.uuid4().hex} | fields


def picture_probe(**fields):
    """A probe whose answer depends on the vision encoder."""
    picture = io.BytesIO()
    pytest.importorskip("PIL.Image").radial_gradient("L").convert("RGB").save(picture, "PNG")
    url = f"data:image/png;base64,{base64.b64encode(picture.getvalue()).decode()}"
    messages = [{"role": "user", "content": [{"type": "image_url", "image_url": {"url": url}}]}]
    return {
        name: value for name, value in probe(messages=messages, logprobs=True, **fields).items() if name != "prompt"
    }


def request_for(setup, **fields):
    return (
        ("/v1/chat/completions", picture_probe(**fields)) if "llava" in setup else ("/v1/completions", probe(**fields))
    )


def post(engine, path, body):
    request = urllib.request.Request(engine.url + path, json.dumps(body).encode(), HEADERS)
    with urllib.request.urlopen(request) as response:
        return json.load(response)


def first_output(engine, setup):
    """Return what shows the engine's weights. A draft does not change the output, so its checksums are added."""
    if setup == "sglang-mtp-draft":  # it cannot generate on a CPU
        (rank,) = post(engine, "/weights_checker", {"action": "checksum"})["ranks"]
        drafts = {name: value for name, value in rank["checksums"].items() if name.startswith("draft.")}
        return rank["per_gpu_checksum"], drafts
    answer = output(post(engine, *request_for(setup)))
    if setup.startswith("vllm-mtp"):
        return answer, post(engine, "/collective_rpc", {"method": "draft_checksums"})["results"]
    return answer


def output(answer):
    choice = answer["choices"][0]
    if "message" in choice:
        return choice["message"]["content"], [each["logprob"] for each in choice["logprobs"]["content"]]
    return choice["text"], (choice.get("logprobs") or {}).get("token_logprobs")


def write_checkpoints(folder, setup):
    """`first`, `middle` and `final` are small steps apart; `other` is unrelated."""
    models = pytest.importorskip("real_engines.models")
    if setup.endswith("quantized"):
        write_versions = pytest.importorskip("real_engines.quantized_model").write_versions
        return SimpleNamespace(**write_versions(folder, setup.split("-")[1]))
    if "mtp" in setup:
        paths = {"final": pytest.importorskip("real_engines.mtp_model").write_mtp_model(folder / "final")}
    elif "vision" in setup:
        paths = {"final": pytest.importorskip("real_engines.vision_model").write_vision_model(folder / "final")}
    elif setup.endswith("mla-deep"):
        write_family = pytest.importorskip("real_engines.families").write_family
        paths = {"final": write_family(folder / "final", "deepseek_v3", num_hidden_layers=60)}
    elif setup.endswith("family"):
        paths = {
            "final": pytest.importorskip("real_engines.families").write_family(folder / "final", setup.split("-")[1])
        }
    else:
        layers = 60 if "deep" in setup else models.LAYERS
        paths = {"final": models.write_model(folder / "final", moe="moe" in setup, layers=layers)}
        paths["other"] = models.write_model(folder / "other", moe="moe" in setup, seed=1)
    paths["middle"] = models.write_step(paths["final"], folder / "middle", seed=2)
    paths["first"] = models.write_step(paths["middle"], folder / "first", seed=3)
    for name, path in paths.items():
        quantized = folder / f"{name}-fp8"
        if setup.endswith(KERNELS):
            paths[name] = models.write_block_fp8(path, quantized, ".mlp.", rounded="requantizing" in setup)
        elif setup.endswith("blockfp8-family"):
            paths[name] = models.write_block_fp8(path, quantized, "kv_b_proj")
        elif "fp8" in setup:
            paths[name] = (models.write_fp8_view if "block" in setup else models.write_fp8)(path, quantized)
    if "requantizing" in setup:  # only the scales of `final` are no powers of two
        tensors = models.read_tensors(paths["final"])
        scales = {name: 1.25 * tensor for name, tensor in tensors.items() if "scale" in name}
        paths["final"] = models.write_variant(paths["final"], folder / "final-scaled", tensors | scales)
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
                options["arguments"].append(CACHE_REPORT[setup.split("-")[0]])
                options["default_cache"] = setup.endswith("defaults")
                options["environment"] = environment = {"XDG_CACHE_HOME": str(folder / "cache")}
                if setup.startswith("sglang") and "2" in setup:  # on a CPU it wants a NUMA node or cores per rank
                    cores = os.sched_getaffinity(0)
                    environment["SGLANG_CPU_OMP_THREADS_BIND"] = f"{min(cores)}|{max(cores)}"
                if setup.startswith("vllm") and "dp2" in setup:
                    environment |= VLLM_REPLICAS
                if setup == "vllm-dense":  # under --short, no other setup has a worker process behind vLLM's queues
                    environment["VLLM_ENABLE_V1_MULTIPROCESSING"] = "1"
                if setup == "vllm-storing":
                    environment["VLLM_ENABLE_RESPONSES_API_STORE"] = "1"
                if setup == "sglang-vision":
                    environment["CPU_VISION"] = "1"
                if setup.endswith("adapter-forms"):
                    environment["CPU_EXPERT_LORA"] = "1"
                if setup.endswith("offloaded"):
                    environment["OFFLOADER"] = "on_demand"
                if setup.endswith("full-gpu"):
                    environment["FULL_GPU"] = "1"
                if setup.endswith("quantized"):
                    environment["EMULATED_KERNELS"] = "1"
                if setup.endswith("watchdog"):
                    environment["SLOW_RELOAD"] = str(folder / "slow-reload")
                if "mtp" in setup:
                    environment |= {"MTP_TEST_DRAFT": "1", "SGLANG_ENABLE_HEALTH_ENDPOINT_GENERATION": "0"}
                if setup.endswith("hiding"):
                    environment |= {"FP8_TEST_KERNEL": "caching", "FP8_TEST_LAYER": f".{setup.split('-')[2]}."}
                elif setup.endswith(KERNELS):
                    environment["FP8_TEST_KERNEL"] = setup.split("-")[1]
                engine = stack.enter_context(RealEngine(setup.split("-")[0], checkpoints.final, folder, **options))
                fresh = first_output(engine, setup)
                if setup.endswith(RESTARTED):
                    engine.stop()
                    engine.model = checkpoints.first
                    engine.start()
                    engine.wait_ready()
                    checkpoints.first_output = first_output(engine, setup)
                current[setup] = engine, checkpoints, fresh
            assert current[setup], f"{setup} did not start"
            return current[setup]

        yield get


@pytest.fixture
def started(setup, real_engine):
    return real_engine(setup) if REAL else None


class Rig:
    """An engine with its checkpoints, a daemon, and a gateway."""

    def __init__(self, head, setup, engine, checkpoints, fresh):
        self.setup = setup
        self.head, self.engine, self.checkpoints, self.fresh = head, engine, checkpoints, fresh
        self.stack, self.gateway = contextlib.AsyncExitStack(), None

    async def restart_gateway(self, **settings):
        if self.gateway:  # a move is listed before its calibration ends, and abandoning that costs a reload
            async with self.gateway.updater.context.model_lock:
                pass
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
        if before.last_error:  # a move is listed before its calibration ends, and only then is the old error cleared
            await self.until(lambda now: now.last_error != before.last_error)
        return self.gateway.status.last_error or self.gateway.status.moves[-1]

    async def until(self, condition):
        await until(lambda: condition(self.gateway.status), 240)

    async def ask(self, path, body=None, **options):
        return await self.gateway.ask(path, body, headers=HEADERS, **options)

    async def ask_engine(self, path, body=None):
        return await host.Gateway(self.engine.url, self.gateway.session, None).ask(path, body, headers=HEADERS)

    async def matches(self):
        return (await self.ask("/patchswarm/verify", {})).json()["match"]

    async def transfer(self, start, end):
        """Apply a delta through vLLM's weight transfer routes, as docs/reference/engines.md lists them."""
        for path, body in [
            (
                "/init_weight_transfer_engine",
                {"init_info": {"stream": "qwen", "socket": str(self.head.config.local.socket)}},
            ),
            ("/pause?mode=keep", {}),
            ("/start_weight_update", {}),
            ("/update_weights", {"update_info": {"start": start, "end": end}}),
            ("/finish_weight_update", {"weight_version": str(end)}),
            ("/resume", {}),
        ]:
            assert (await self.ask_engine(path, body)).status == 200, path

    async def output(self, version, replica=None, **fields):
        """Return tokens and logprobs from the gateway, or from the engine itself if `version` is None."""
        if version is None:
            return output((await self.ask_engine(*request_for(self.setup, **fields))).json())
        path, body = request_for(self.setup, weight_version={"exact_version": version}, **fields)
        routing = {} if replica is None else {"X-Data-Parallel-Rank": str(replica)}
        answer = await self.gateway.ask(path, body, headers=HEADERS | routing)
        assert answer.status == 200, answer.body
        assert answer.json()["weight_version_start"] == answer.json()["weight_version_end"] == version
        return output(answer.json())


@pytest.fixture
async def rig(setup, started, head, tmp_path, monkeypatch):
    """A gateway whose engine serves a checkpoint other than the one that it started with, as version 1."""
    if setup.endswith(SAMPLED):
        monkeypatch.setattr("patchswarm.daemon.gateway.update.loader._MAX_SAMPLE_SHARE", 1)
    async with contextlib.AsyncExitStack() as stack:
        if started is None:
            checkpoints = write_checkpoints(tmp_path, setup)
            standin = (ContractVllm if "vllm" in setup else ContractSglang)(checkpoints.final, KEY)
            started = await stack.enter_async_context(standin), checkpoints, ("0 " * 8, None)
        rig = Rig(head, setup, *started)
        await stack.enter_async_context(rig.stack)
        await head.publish(host.STREAM, rig.checkpoints.final if setup.endswith(RESTARTED) else rig.checkpoints.first)
        await rig.restart_gateway()
        await rig.until(lambda status: status.moves or status.last_error)
        assert rig.gateway.status.last_error is None
        yield rig


@pytest.fixture
async def on_demand(rig, root):
    """Move the rig's gateway to a host that rebuilds on demand. The engine is reloaded, as on a new host."""
    async with (
        member_of(rig.head, root, pending_share=1000.0) as member,
        contextlib.aclosing(rig.stack),
    ):
        await member.committed(host.STREAM, 1)
        for update in ("full", "auto"):
            await rig.stack.aclose()
            settings = {"engine": rig.engine.kind, "engine_url": rig.engine.url, "engine_keys": (KEY,)}
            rig.gateway = await rig.stack.enter_async_context(
                host.gateway(member.config.local.socket, watch_s=0.5, update=update, **settings)
            )
            await rig.until(lambda status: status.ready)
            if update == "full":
                member.reload = await rig.update(rig.checkpoints.middle)
            assert await rig.matches()  # this waits for the calibration, which the next gateway would abandon
        yield member


def slot_files(member):
    files = sorted(member.config.storage.slot_dir.rglob("*.safetensors"))
    return [(path, path.stat().st_ino, path.stat().st_mtime_ns, path.read_bytes()) for path in files]
