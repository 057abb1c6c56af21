"""TRL learns on a vLLM host in BF16 and one in FP8, behind one router. vLLM runs both with its own kernels."""

import contextlib
import json
import os
import shutil
import signal
import subprocess
from collections import Counter
from pathlib import Path
from statistics import mean

import pytest
import torch
import transformers
from benchmarks.learning import task
from benchmarks.learning.evaluation import TRL_FLAGS, loads_of, logprobs_of
from demo_rl.checks import TIMEOUT_S, Checks
from demo_rl.cluster import STREAM, Cluster, Host, spawn
from local_fleet import LocalFleet, Node, clean_environment, free_port
from local_fleet.polling import request, until
from real_engines.install import device, install
from real_engines.launch import RealEngine, engine_environment, quick_start
from support.daemons.serving import alive, descendants
from workloads.quantized_checkpoints import read_tensors

from patchswarm import Publisher
from patchswarm.integrations.trl_grpo import FleetGRPOTrainer

SETUPS = ("two-formats",)
STREAMS = {"bf16": STREAM, "fp8": f"{STREAM}.fp8"}
KILL_STEP, RESTART_STEP, REJOIN_STEP, STEPS = 10, 15, 25, 40
pytestmark = [
    pytest.mark.real_start,
    pytest.mark.filterwarnings("ignore"),  # the frameworks' own
    pytest.mark.skipif(not shutil.which("haproxy"), reason="needs HAProxy"),
    pytest.mark.skipif(device() != "cpu", reason="expects the device kind and the rounding of a CPU"),
]


class FormatHost(Host):
    """A host that is named after its format. The one in FP8 is reached through its tunnel."""

    def __init__(self, root, name, invite):
        batch = "--max-num-seqs", str(task.BATCH)
        super().__init__(Node(root, name, name), invite, "", batch, dials_out=name == "fp8", options=("--format", name))
        self._environment["XDG_CACHE_HOME"] = str(root / f"{name}-cache")

    def kill(self):
        """Send SIGKILL to `serve`, its daemon, the engine and their keepers."""
        pids = [self._process.pid, *descendants(self._process.pid)] if self._process else []
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        super().kill()
        until(lambda: not alive(pids), "the host's processes are gone")


@pytest.fixture
def cluster(root, monkeypatch):
    for name, value in quick_start().items():
        monkeypatch.setenv(name, value)
    address = f"127.0.0.1:{free_port()}"
    with LocalFleet(root) as fleet, contextlib.ExitStack() as stack:
        head = fleet.add_head("trainer")
        hosts = [FormatHost(root, name, head.invite()) for name in STREAMS]
        for host in hosts:
            stack.callback(host.kill)
            host.start()
        router = stack.enter_context(spawn(head, "route", ["--listen", address], clean_environment()))
        stack.callback(router.terminate)
        yield Cluster(head, hosts, f"http://{address}", "")
        for log in root.glob("*.log"):  # pytest shows these after a failure
            print(log.name, log.read_text(errors="replace")[-4000:], sep="\n")


def demand(cluster, name):
    """Return the status of a request that demands a format, and the format that answered or the error's type."""
    body = {"prompt": task.HELD_OUT[0], "max_tokens": 1, "weight_version": {"formats": [name], "wait_s": 1}}
    status, text = request(int(cluster.endpoint.rpartition(":")[2]), "/v1/completions", body)
    answer = json.loads(text)
    return status, answer["weight_format"] if status == 200 else answer["error"]["type"]


class Story(transformers.TrainerCallback):
    """Kills the host in FP8 while it generates, and restarts it. Records each step's samples and log entry."""

    def __init__(self, cluster, killing):
        self.cluster, self.checks, self.killing = cluster, Checks(cluster), killing
        self.samples, self.logs = [], []

    def reward(self, weight_version, gateway, weight_format, device_kind, **columns):
        assert set(weight_version) == {len(self.logs) + 1}, "version 1 has the first weights"
        assert weight_format == list(map(self.cluster.name_of, gateway))
        assert set(device_kind) == {"cpu"}
        self.samples.append(Counter(weight_format))
        return task.right_digits(**columns)

    def on_train_begin(self, *_, **__):
        self.checks.wait_for_hosts()

    def on_log(self, *_, logs, **__):
        if "reward" not in logs:
            return
        self.logs.append(dict(logs))
        step = len(self.logs)
        if step == KILL_STEP - 1:
            self.killing.enter_context(self.checks.killing())
        elif step == KILL_STEP:
            self.killing.close()
        elif step == RESTART_STEP:
            assert [demand(self.cluster, name) for name in STREAMS] == [(200, "bf16"), (503, "FormatUnavailable")]
            self.cluster.hosts[-1].start()
        elif step == REJOIN_STEP:  # the remaining steps take less time than an engine's start
            self.checks.wait_for_hosts()

    def metric(self, name, key):
        return [log.get(f"patchswarm/format/{name}/{key}", 0) for log in self.logs]


def test_a_run_learns_through_a_kill_and_each_host_equals_a_fresh_engine(setup, cluster, root, monkeypatch):
    monkeypatch.setattr(task, "_IDLE_UNITS", 1920)  # a delta must stay smaller than the version, also in FP8
    arguments = task.trainer_arguments(root, 1, STEPS)
    compress = [install("vllm") / "bin/python", "-P", Path(__file__).with_name("compress.py")]
    subprocess.run([*compress, arguments["model"], root / "model-fp8"], env=engine_environment(), check=True)

    formats = {"bf16": None, "fp8": str(root / "model-fp8")}
    with contextlib.ExitStack() as killing:
        story = Story(cluster, killing)
        arguments["args"].vllm_server_base_url, arguments["reward_funcs"] = cluster.endpoint, story.reward
        publisher = Publisher(STREAM, client=cluster.head.client, formats=formats)
        trainer = FleetGRPOTrainer(**arguments, stream=publisher, timeout_s=TIMEOUT_S, callbacks=[story])
        trainer.train()
    story.checks.wait_for_hosts()

    rewards = [log["reward"] for log in story.logs]
    first, last = mean(rewards[:10]), mean(rewards[-10:])
    print(f"reward: {first:.2f} in the first ten steps, and {last:.2f} in the last ten of {len(rewards)}")
    differences = {}
    for name in STREAMS:
        counts = [samples[name] for samples in story.samples]
        assert story.metric(name, "share") == pytest.approx([count / task.BATCH for count in counts])
        assert [each > 0 for each in story.metric(name, "logprob_diff")] == [count > 0 for count in counts]
        differences[name] = mean(filter(None, story.metric(name, "logprob_diff")))
        print(f"{name}: logprob difference {differences[name]:.4f}, {sum(counts)} samples: {counts}")
    assert last > first + 0.2
    assert differences["bf16"] < differences["fp8"] < 0.1
    phases = story.samples[: KILL_STEP - 1], story.samples[KILL_STEP:RESTART_STEP], story.samples[REJOIN_STEP:]
    assert [set().union(*phase) for phase in phases] == [{"bf16", "fp8"}, {"bf16"}, {"bf16", "fp8"}]

    version, served, files = STEPS + 1, {}, {name: root / f"last-{name}" for name in STREAMS}
    for host, starts, (name, stream) in zip(cluster.hosts, (1, 2), STREAMS.items(), strict=True):
        loads = loads_of(host)
        assert loads[-1] == (version, "delta")
        assert [method for _, method in loads if method != "delta"] == ["start"] * starts
        assert [each.stream for each in host.node.client.streams() if each.current] == [stream]
        assert [path.name for path in host.node.home.glob(f"slots/{STREAM}*")] == [stream]
        assert {demand(cluster, name) for _ in range(8)} == {(200, name)}
        served[name] = logprobs_of(cluster.endpoint, {"X-Weight-Version-Formats": name})
        cluster.head.client.pull(stream, files[name], version)
    assert served["bf16"] != served["fp8"]

    # One number is one step: both formats have the trainer's last weights, in FP8 to its three bits of mantissa.
    plain, quantized = map(read_tensors, files.values())
    assert sum(each.dtype == torch.float8_e4m3fn for each in quantized.values()) == 14
    for key, weight in trainer.model.bfloat16().state_dict().items():
        assert torch.equal(plain[key], weight)
        if (scale := quantized.get(f"{key}_scale")) is None:
            assert torch.equal(quantized[key], weight)
        else:
            torch.testing.assert_close(quantized[key].float(), weight / scale.float(), rtol=1 / 16, atol=2**-10)

    with contextlib.ExitStack() as stack:
        fresh = [
            RealEngine("vllm", last, root / f"fresh-{name}", plugin=False, arguments=TRL_FLAGS)
            for name, last in files.items()
        ]
        for engine in fresh:
            stack.callback(engine.stop)
            engine.start()
        for name, engine in zip(STREAMS, fresh, strict=True):
            engine.wait_ready()
            assert served[name] == logprobs_of(engine.url, {})
            print(f"{name}: {len(served[name])} logprobs equal a fresh engine's")
