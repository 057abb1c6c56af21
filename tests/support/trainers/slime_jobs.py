"""Run the trainer of slime or miles with the commands of its page, on two SGLang hosts. See scripts/suites/slime.

The reference for a version is the checkpoint that the trainer itself exports with `--save-hf`, run by transformers.
"""

import contextlib
import json
import os
import shlex
import signal
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path

import torch
import transformers
from cpu_frameworks.ray_isolation import ray_environment
from demo_rl.cluster import STREAM, Cluster, run_cluster
from docs.markdown import ROOT, Page
from real_engines import models
from safetensors.torch import load_file
from support.timing import MS

TEMPERATURE = 0.7
"""Not 1, so that logprobs from before the temperature would not match."""
SAMPLES = 16
NOISE = 0.03
"""The most that BF16 kernels move a sample's logprobs, on average. They usually move them half as far."""
TIMEOUT_S = 1500

_MODEL = f"""
    --num-layers {models.LAYERS} --hidden-size {models.HIDDEN} --ffn-hidden-size {2 * models.HIDDEN} --swiglu
    --num-attention-heads {models.HIDDEN // models.HEAD} --kv-channels {models.HEAD} --group-query-attention
    --num-query-groups 1 --qk-layernorm --normalization RMSNorm --norm-epsilon 1e-6 --disable-bias-linear
    --position-embedding-type rope --rotary-base 10000 --vocab-size {models.VOCABULARY}
"""
_GRPO = f"""
    --input-key prompt --rm-type random --rollout-batch-size {SAMPLES // 4} --n-samples-per-prompt 4
    --global-batch-size {SAMPLES} --rollout-max-response-len 48 --rollout-temperature {TEMPERATURE}
    --advantage-estimator grpo --lr 2e-3 --lr-decay-style constant --override-opt-param-scheduler --save-interval 1
    --attention-dropout 0 --hidden-dropout 0 --use-dynamic-batch-size --max-tokens-per-gpu 1024 --actor-num-nodes 1
"""
_CPU = """
    --spec cpu_frameworks.cpu_layers dense --transformer-impl local --distributed-backend gloo --use-cpu-initialization
    --no-rope-fusion --no-persist-layer-norm --no-gradient-accumulation-fusion --no-masked-softmax-fusion
"""


def command(page, start, replacements=None):
    """Return the words of the page's first command that begins with `start`, with the page's examples replaced."""
    lines = (line for block in Page(page).blocks for line in block.text.replace("\\\n", " ").splitlines())
    line = next(line for line in lines if line.startswith(start))
    for example, value in (replacements or {}).items():
        line = line.replace(example, str(value))
    return shlex.split(line)


@dataclass
class JobSite:
    """A head, a router and two hosts that serve `model`, and the folder of the jobs."""

    cluster: Cluster
    model: Path
    root: Path

    @property
    def examples(self):
        """What replaces the pages' example paths and addresses."""
        return {
            "/models/Qwen3-8B": self.model,
            "/deltas": self.root / "deltas",
            "10.0.0.1": "127.0.0.1",
            "8100": self.cluster.endpoint.rpartition(":")[2],
        }

    def wait_ready(self):
        for host in self.cluster.hosts:
            host.wait_ready()
        self.cluster.head.client.wait_fleet(STREAM, hosts=2, timeout_s=TIMEOUT_S)
        self.cluster.wait_routed()

    def export(self, rollout):
        """Return the folder of the trainer's weights after it has trained on this rollout. -1 is the base model."""
        return self.root / f"hf-{rollout}" if rollout >= 0 else self.model

    def assert_holds(self, folder):
        """Both hosts' files and engines have exactly these weights."""
        self.wait_ready()
        wanted = _bytes_of(folder)
        for host in self.cluster.hosts:
            with host.node.client.lease(STREAM) as lease:
                assert _bytes_of(lease.path) == wanted
                engine = host.ask("POST", "/patchswarm/verify")
                assert (engine["match"], engine["version"]) == (True, lease.version), engine


@contextlib.contextmanager
def run_fleet(root, page="docs/frameworks/slime.md"):
    """Start the head and the hosts with the page's `publish` and `serve`."""
    model = models.write_model(root / "model")
    serve = command(page, "patchswarm serve", {"--tp-size 8": "--tp-size 1"})
    options, engine = serve[serve.index("sglang") + 1 : serve.index("--")], serve[serve.index("--") + 1 :]
    with run_cluster(root, engine, kind="sglang", options=options, has_token=False) as cluster:
        fleet = JobSite(cluster, model, root)
        cluster.head.command(*command(page, "patchswarm publish", fleet.examples)[1:])
        fleet.wait_ready()
        yield fleet


class Job:
    """One run of a trainer, from entering the context to leaving it. It resumes from the fleet's last job.

    Args:
        fleet: What it trains on.
        checkout: The framework's source.
        words: The page's command, such as `python3 train.py --flag`. Later flags override earlier ones.
        rollouts: The number of rollouts after which it ends, including those of earlier jobs.
        ranks: The number of data-parallel ranks.

    """

    def __init__(self, fleet, checkout, words, *, rollouts, ranks=1):
        root, environment = fleet.root, Path(os.environ["PATCHSWARM_TEST_TRAINER"])
        self.fleet, self.log = fleet, root / f"trainer-{rollouts}.log"
        prompts = root / "prompts.jsonl"
        prompts.write_text("".join(json.dumps({"prompt": f"Count from {n}:"}) + "\n" for n in range(64)))
        self._line = [environment / "bin/python", "-P", "-m", "cpu_frameworks.cpu_slime", Path(checkout) / words[1]]
        self._line += f"{_MODEL} {_GRPO} {_CPU} --num-rollout {rollouts} --actor-num-gpus-per-node {ranks}".split()
        self._line += ["--prompt-data", prompts, "--ref-load", fleet.model, "--load", root / "saved"]
        self._line += ["--save", root / "saved", "--save-hf", root / "hf-{rollout_id}"]
        self._line += ["--save-debug-rollout-data", root / "samples-{rollout_id}.pt", *words[2:]]
        paths = (ROOT / "scripts/lib", checkout, os.environ["PATCHSWARM_MEGATRON"])
        self._environment = os.environ | ray_environment(root / "home")
        self._environment.pop("PYTHONDONTWRITEBYTECODE", None)  # each of its processes would compile everything
        self._environment |= {
            "PATCHSWARM_STREAM": STREAM,
            "PATCHSWARM_HOME": str(fleet.cluster.head.home),
            "PYTHONPATH": os.pathsep.join(map(str, paths)),
            "PYTHONPYCACHEPREFIX": str(environment / "pycache"),
            "PYTHONUNBUFFERED": "1",
            "CUDA_DEVICE_MAX_CONNECTIONS": "1",
            "SLIME_HOST_IP": "127.0.0.1",
            "MILES_HOST_IP": "127.0.0.1",
            "WANDB_MODE": "disabled",
            "RAY_DEDUP_LOGS": "0",
            "RAY_enable_worker_prestart": "0",
            "RAY_worker_niceness": "0",  # at the default of 15, workers starve on a busy machine
            "RAY_memory_monitor_refresh_ms": "0",
        }

    def __enter__(self):
        with self.log.open("wb") as log:
            self._process = subprocess.Popen(
                self._line, cwd=self.fleet.root, env=self._environment, stdout=log, stderr=log, start_new_session=True
            )
        return self

    def __exit__(self, *_):
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()

    def wait(self):
        """Wait until the trainer has ended without an error."""
        assert self._process.wait(TIMEOUT_S) == 0, self._tail()

    def kill_while_generating(self, host, rollout):
        """Send SIGKILL to a host while its engine decodes samples of this rollout."""
        self._until(lambda: self.fleet.export(rollout - 1).exists())
        self._until(lambda: host.ask("GET", "/v1/loads")["loads"][0]["num_running_reqs"] > 1)
        host.kill()

    def _until(self, condition):
        deadline_s = time.monotonic() + TIMEOUT_S
        while not condition():
            assert self._process.poll() is None, self._tail()
            assert time.monotonic() < deadline_s, self._tail()
            time.sleep(20 * MS)

    def _tail(self):
        return self.log.read_text(errors="replace")[-8000:]


def samples_of(fleet, rollout):
    """Return the samples that the trainer saved for a rollout, as dictionaries."""
    samples = torch.load(fleet.root / f"samples-{rollout}.pt", weights_only=False)["samples"]
    assert len(samples) == SAMPLES
    return samples


def errors(samples, folder):
    """Return how far each sample's logprobs are from those of the weights in `folder`, token by token."""
    model = transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    found = []
    for sample in samples:
        tokens, length = torch.tensor(sample["tokens"]), sample["response_length"]
        with torch.no_grad():
            logits = model(tokens[None]).logits[0, -length - 1 : -1]
        logprobs = (logits / TEMPERATURE).log_softmax(-1).gather(1, tokens[-length:, None])[:, 0]
        found.append((logprobs - torch.tensor(sample["rollout_log_probs"])).abs())
    return found


def assert_sampled_from(fleet, samples, trained):
    """The samples' logprobs are those of `fleet.export(trained)`, and not those of the export before or after it."""
    own = errors(samples, fleet.export(trained))
    print(f"{fleet.export(trained).name}: logprobs differ by {torch.cat(own).mean():.4f}")
    assert torch.cat(own).mean() < NOISE
    for other in (trained - 1, trained + 1) if trained >= 0 else (0,):
        theirs = errors(samples, fleet.export(other))
        print(f"    from {fleet.export(other).name} by {torch.cat(theirs).mean():.4f}")
        assert torch.cat(theirs).mean() > 6 * torch.cat(own).mean()  # both shrink as the policy becomes certain
        for near, far in zip(own, theirs, strict=True):
            assert len(near) < 8 or near.mean() < far.mean() / 2  # a few tokens can be close by chance


def _bytes_of(folder):
    tensors = {name: each for file in folder.glob("*.safetensors") for name, each in load_file(file).items()}
    return {name: each.view(torch.uint8).numpy().tobytes() for name, each in tensors.items()}
