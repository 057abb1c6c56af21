"""SkyRL's whole trainer with the documented recipe, through `route` to real vLLM hosts. Run `scripts/suites/skyrl`.

The steps change most weights, so that logprobs tell neighbouring versions apart. The hosts therefore reload each one.
"""

import contextlib
import functools
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import time
from collections import defaultdict
from pathlib import Path
from statistics import mean
from types import SimpleNamespace

import pytest

if not (ENVIRONMENT := os.environ.get("PATCHSWARM_TEST_SKYRL")):
    pytest.skip("needs SkyRL, Ray and vLLM: run scripts/suites/skyrl", allow_module_level=True)

import torch
from daemon.single import short_path
from demo_rl.checks import Checks
from demo_rl.cluster import STREAM, run_cluster
from real_engines.models import VOCABULARY, read_tensors, write_model
from support.timing import MS
from transformers import AutoModelForCausalLM

from patchswarm import Publisher
from patchswarm.daemon.ipc.engine_settings import Declaration

pytestmark = pytest.mark.timeout(3600)

ROOT = Path(__file__).parents[3]
PAGE = (ROOT / "docs" / "frameworks" / "skyrl.md").read_text().replace("\\\n", "")
RECIPE, ASYNC_CLASS = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)
SAMPLES = 8
SETTINGS = {"logprobs_mode": "processed_logprobs", "sampling_defaults": "engine", "dtype": "bfloat16"}
TINY = """
    environment.env_class=letters generator.max_turns=2 generator.n_samples_per_prompt=4
    generator.sampling_params.max_generate_length=24 generator.sampling_params.temperature=0.7
    trainer.train_batch_size=2 trainer.policy_mini_batch_size=2 trainer.micro_train_batch_size_per_gpu=4
    trainer.micro_forward_batch_size_per_gpu=4 trainer.policy.optimizer_config.lr=3e-3
    trainer.algorithm.use_kl_loss=false trainer.eval_interval=-1 trainer.logger=console trainer.hf_save_interval=1
"""
CPU = """
    trainer.flash_attn=false trainer.remove_microbatch_padding=false trainer.enable_ray_gpu_monitor=false
    data.dataloader.num_workers=0
"""
ASYNC = """
    trainer.fully_async.enabled=true trainer.fully_async.max_staleness_steps=1
    trainer.fully_async.num_parallel_generation_workers=4 trainer.algorithm.policy_loss_type=rollout_is
"""
TOP_K = 32
CENTERING = f"""
    generator.inference_engine.enable_return_sample_support_set=true trainer.algorithm.enable_sample_support_replay=true
    trainer.algorithm.enable_score_centering=true trainer.algorithm.policy_loss_type=rollout_is
    generator.sampling_params.top_k={TOP_K} generator.sampling_params.top_p=0.9
"""


@pytest.fixture(scope="module")
def cluster():
    """Two hosts that serve an earlier run's weights. The model's own sampling defaults must not take effect."""
    with short_path() as root, run_cluster(root) as cluster:
        for name, seed in (("earlier", 1), ("model", 0)):
            defaults = {"do_sample": True, "top_k": 3, "repetition_penalty": 1.5, "max_new_tokens": 5}
            (write_model(root / name, seed=seed) / "generation_config.json").write_text(json.dumps(defaults))
        earlier = AutoModelForCausalLM.from_pretrained(root / "earlier")
        earlier.lm_head.weight = torch.nn.Parameter(earlier.lm_head.weight.clone())  # as SkyRL's FSDP unties it
        earlier.config.tie_word_embeddings = False
        publisher = Publisher(STREAM, client=cluster.head.client, side_files=root / "earlier")
        publisher.declare(SETTINGS)
        publisher.publish_model(earlier, label="an earlier run")
        Checks(cluster).wait_for_hosts()
        yield cluster


class Job:
    """One run of the documented program and command. `initial` holds the weights that it should begin with."""

    def __init__(self, cluster, folder, initial=None):
        self.cluster, self.folder, self.model = cluster, folder, cluster.head.home.parent / "model"
        self.initial = initial or self.model
        self._earlier = self._labels()
        folder.mkdir()

    def run(self, settings, recipe=RECIPE, meanwhile=lambda: None):
        rows = [{"prompt": [{"role": "user", "content": f"say {n}"}], "env_class": "letters"} for n in range(32)]
        (self.folder / "prompts.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
        recipe = recipe.replace("10.0.0.5:8100", self.cluster.endpoint)
        recipe = recipe.replace("    use_fleet(", "    import support.trainers.skyrl_task\n    use_fleet(")
        command = [
            *shlex.split(re.search(r"python3 (train\.py .*) \.\.\.", PAGE)[1]),
            *f"{TINY} {CPU} {settings} trainer.policy.model.path={self.model}".split(),
            *(f"trainer.{name}_path={self.folder / name}" for name in ("ckpt", "export", "log")),
            f"data.train_data=[{self.folder}/prompts.jsonl]",
        ]
        environment = {name: value for name, value in os.environ.items() if not name.startswith("PATCHSWARM_")} | {
            "PYTHONPATH": os.pathsep.join(str(ROOT / each) for each in (".tooling", "scripts/lib", "tests")),
            "PYTHONDONTWRITEBYTECODE": "",  # each of a dozen processes would compile SkyRL and Ray
            "PATCHSWARM_HOME": str(self.cluster.head.home),
            "PATCHSWARM_GATEWAY_TOKEN": self.cluster.token,
            "SKYRL_TASK_JOURNALS": str(self.folder),
            "SKYRL_DUMP_INFRA_LOG_TO_STDOUT": "1",
            "TORCHDYNAMO_DISABLE": "1",
            "RAY_enable_worker_prestart": "0",
            "RAY_worker_niceness": "0",  # at the default of 15, workers starve on a busy machine
            "RAY_memory_monitor_refresh_ms": "0",
        }
        log = self.folder / "skyrl.log"
        with short_path() as temp, log.open("wb") as file:
            (self.folder / "train.py").write_text(
                f"from cpu_frameworks import cpu_skyrl\ncpu_skyrl.patch_driver({str(temp)!r})\n{recipe}"
            )
            options = {"cwd": self.folder, "env": environment, "stdout": file, "stderr": file}
            job = subprocess.Popen([f"{ENVIRONMENT}/bin/python", *command], start_new_session=True, **options)
            try:
                while job.poll() is None:
                    meanwhile()
                    time.sleep(20 * MS)
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(job.pid, signal.SIGKILL)
                job.wait()
        assert job.returncode == 0, log.read_text(errors="replace")[-8000:]
        self.turns, self.batches = self.journal("turns"), self.journal("batches")
        self.labels = {version: label for version, label in self._labels().items() if version not in self._earlier}
        assert "patchswarm/patch_bytes" in log.read_text(errors="replace")
        signed = Declaration.decode(self.cluster.head.client.versions(STREAM)[0].engine_settings)
        needed = {"max_logprobs": TOP_K} if CENTERING in settings else {}
        assert (signed.binding, signed.settings.given()) == (True, SETTINGS | needed)
        self._check_metrics()

    def _check_metrics(self):
        """SkyRL's tracker got each step's publish, and the lag of the turns that the step trained on."""
        print(*(logged := self.journal("metrics")), sep="\n")
        assert [row["step"] for row in logged] == [batch["step"] for batch in self.batches]
        for row in logged:
            assert self.labels[row["version"]] == f"step {row['step']}"
            lags = [row["version"] - 1 - turns[0]["start"] for step, turns in self.trained() if step == row["step"]]
            assert (row["samples"], row["sample_lag_mean"], row["sample_lag_max"]) == (SAMPLES, mean(lags), max(lags))
            assert min(row["blocked_seconds"], row["patch_bytes"], row["changed_fraction"]) > 0
        assert any(row.get("served_seconds") for row in logged)
        assert any(row.get("serving_hosts") in {1, 2} for row in logged)

    def journal(self, name):
        path = self.folder / f"{name}.jsonl"
        return [json.loads(line) for line in path.read_text().split("\n")[:-1]] if path.exists() else []

    def saved(self, step):
        return self.folder / "export" / f"global_step_{step}" / "policy"

    def weights(self):
        """Return each version's weights as SkyRL itself gathered and saved them, found by the version's label."""
        saved = {version: self.saved(label.removeprefix("step ")) for version, label in self.labels.items()}
        return saved | {min(saved): self.initial}

    def trained(self):
        """Yield the step and the turns of each trajectory that SkyRL trained on, found by its logprobs."""
        sessions = defaultdict(list)
        for turn in self.turns:
            sessions[turn["session"]].append(turn)
        known = {tuple(value for turn in turns for value in turn["logprobs"]): turns for turns in sessions.values()}
        for batch in self.batches:
            assert len(batch["logprobs"]) == SAMPLES
            yield from ((batch["step"], known[tuple(row)]) for row in batch["logprobs"])

    def _labels(self):
        return dict(sorted((each.version, each.label) for each in self.cluster.head.client.versions(STREAM)))


@functools.cache
def model_in(folder):
    return AutoModelForCausalLM.from_pretrained(folder, dtype=torch.bfloat16).float()


@torch.no_grad()
def error(turn, folder):
    """Return the mean distance of a turn's logprobs from those that transformers computes with these weights."""
    logits = model_in(folder)(torch.tensor([turn["prompt"] + turn["ids"]])).logits[0, len(turn["prompt"]) - 1 : -1]
    logits[0, VOCABULARY - 1] = -torch.inf  # SkyRL asks for at least one token before the end token
    logprobs = (logits / turn["temperature"]).log_softmax(-1)[range(len(logits)), turn["ids"]]
    return (logprobs - torch.tensor(turn["logprobs"])).abs().mean().item()


def check_logprobs(job, before):
    """`before` holds the weights of the version that preceded the job."""
    weights = {min(job.labels) - 1: before} | job.weights()
    turns = [turn for turn in job.turns if turn["start"] == turn["end"]]
    own = [error(turn, weights[turn["start"]]) for turn in turns]
    other = [min(error(turn, weights[v]) for v in weights if abs(v - turn["start"]) == 1) for turn in turns]
    print(
        f"\n{len(turns)} of {len(job.turns)} turns have one version. Logprobs differ from that version's by "
        f"{mean(own):.3f} (at most {max(own):.3f}), from a neighbour's by {mean(other):.3f} (least {min(other):.3f})"
    )
    assert max(own) < 0.05
    assert all(wrong > 3 * right for right, wrong in zip(own, other, strict=True))
    assert max(len(turn["ids"]) for turn in turns) == 24


def served(cluster, folder):
    """Copy the weights that the stream has now."""
    with cluster.head.client.lease(STREAM) as lease:
        return shutil.copytree(lease.path, folder)


def check_hosts(job):
    """Both hosts' files and engines hold SkyRL's final weights."""
    checks, version = Checks(job.cluster), max(job.labels)
    job.cluster.head.client.wait_fleet(STREAM, version, hosts=2, timeout_s=600)
    checks.steps.append(SimpleNamespace(version=version, changed_fraction=1))  # `check_logprobs` shows the change
    checks.check_weights(read_tensors(job.weights()[version]))
    assert not checks.failures


def test_two_ranks_train_on_policy_while_a_host_is_killed_and_resume_from_an_older_checkpoint(cluster, tmp_path):
    ranks, victim, killed = "trainer.placement.policy_num_gpus_per_node=2", cluster.hosts[-1], []
    first, before = Job(cluster, tmp_path / "first"), served(cluster, tmp_path / "before")

    def kill_while_busy():
        if not killed and first.journal("batches") and victim.ask("GET", "/patchswarm/status")["active_requests"]:
            victim.kill()
            killed.append(len(first.journal("batches")) + 1)

    first.run(f"{ranks} trainer.max_training_steps=3 trainer.ckpt_interval=2", meanwhile=kill_while_busy)
    victim.start()
    Checks(cluster).wait_for_hosts()
    second = Job(cluster, tmp_path / "second", first.saved(2))
    resume = f"trainer.resume_mode=from_path trainer.resume_path={first.folder}/ckpt/global_step_2"
    second.run(f"{ranks} trainer.max_training_steps=4 {resume}")

    assert list(first.labels.values()) == ["step 0", "step 1", "step 2", "step 3"]
    assert list(second.labels.values()) == ["step 2", "step 3", "step 4"]
    hosts = defaultdict(set)
    for job in (first, second):
        for step, turns in job.trained():
            assert [(job.labels[turn["start"]], job.labels[turn["end"]]) for turn in turns] == [
                (f"step {step - 1}",) * 2
            ] * 2
            hosts[job, step] |= {cluster.name_of(turn["gateway"]) for turn in turns}
    assert killed, "west got no request after the first step"
    print(f"\nkilled west with requests running in step {killed[0]}")
    assert "west" in hosts[second, 3] | hosts[second, 4]
    check_logprobs(first, before)
    check_logprobs(second, first.saved(3))
    check_hosts(second)


def test_the_fully_async_trainer_gets_no_staler_weights_than_it_allows(cluster, tmp_path):
    job, before = Job(cluster, tmp_path / "job"), served(cluster, tmp_path / "before")
    recipe = ASYNC_CLASS + RECIPE.replace("BasePPOExp(cfg)", "AsyncExp(cfg)")
    job.run(f"{ASYNC} trainer.max_training_steps=4", recipe)

    assert list(job.labels.values()) == [f"step {step}" for step in range(5)]
    behind = {step - 1 - (turns[0]["start"] - min(job.labels)) for step, turns in job.trained()}
    assert behind == {0, 1}
    check_logprobs(job, before)
    check_hosts(job)


def test_score_centering_trains_on_the_samplers_masks_from_hosts_that_restart_to_give_them(cluster, tmp_path):
    job = Job(cluster, tmp_path / "job")
    job.run(f"{CENTERING} trainer.max_training_steps=2")

    gaps = [row["gap"] for row in job.journal("gaps")]
    print(f"\nover the masks, the trainer's logprobs differ from the sampler's by {gaps} on average")
    assert len(gaps) == 2
    assert max(gaps) < 0.05
    check_hosts(job)
