"""miles's own train_async.py with the commands of its page, on real SGLang hosts. Run `scripts/suites/slime miles`.

The checkout decides which recipe runs. One with `--rollout-external` needs the command and the change in the reference.
"""

import os
from pathlib import Path

import pytest

if not (os.environ.get("PATCHSWARM_TEST_TRAINER") and (CHECKOUT := os.environ.get("PATCHSWARM_MILES"))):
    pytest.skip("needs a checkout of miles: run scripts/suites/slime miles", allow_module_level=True)

from support.trainers import slime_jobs as jobs

from patchswarm.daemon.ipc.engine_settings import Declaration

pytestmark = pytest.mark.timeout(3 * jobs.TIMEOUT_S)

PAGE = "docs/frameworks/miles.md"
REFERENCE = "docs/reference/frameworks.md"
SHARDS = {
    "--custom-update-weight-post-write-path": "--custom-megatron-init-path",
    "miles.publish_weights": "miles.publish_from_shards",
}


def job(fleet, rollouts, *flags, changes=None):
    is_rewritten = (Path(CHECKOUT) / "miles/ray/rollout/external_engine_provider.py").exists()
    page, start = PAGE if is_rewritten else REFERENCE, "python3 train_async.py"
    words = jobs.command(page, start, fleet.examples | {"gpus 8": "gpus 1", "engine 8": "engine 1"} | (changes or {}))
    words += ["--spec", "cpu_frameworks.cpu_miles", "dense", "--use-rollout-logprobs", *flags]
    started = jobs.Job(fleet, CHECKOUT, words, rollouts=rollouts)
    started._line[started._line.index("cpu_frameworks.cpu_slime")] = "cpu_frameworks.cpu_miles"
    return started


def label_of(samples):
    """Return the version number that all samples carry. The rewrite keeps spans of tokens for each call."""
    calls = [call for sample in samples for call in sample["weight_versions"]]
    (number,) = {span["version"] for call in calls for span in ([{"version": call}] if isinstance(call, str) else call)}
    assert len(calls) >= len(samples)
    return int(number)


def check(fleet, labels, trained):
    """Each rollout has its label, and the logprobs of the weights that `trained` gives for that label."""
    for rollout, label in labels.items():
        samples = jobs.samples_of(fleet, rollout)
        assert label_of(samples) == label
        jobs.assert_sampled_from(fleet, samples, trained[label])
    fleet.assert_holds(fleet.export(max(labels)))


def first_run(fleet):
    """The check at the start compares the trainer's own export with the base model."""
    victim = fleet.cluster.hosts[1]
    with job(fleet, 4, "--check-weight-update-equal", changes=SHARDS) as running:
        running.kill_while_generating(victim, 1)
        running.wait()
    victim.start()
    assert running.log.read_text().count("'patchswarm/sample_lag_max': 1.0") == 3
    check(fleet, {0: 1, 1: 1, 2: 2, 3: 3}, {1: -1, 2: 0, 3: 1})


def resumed_run(fleet):
    with job(fleet, 7, changes={"/models/Qwen3-8B": fleet.export(3)}) as running:
        running.wait()
    check(fleet, {4: 0, 5: 0, 6: 1}, {0: 3, 1: 4})


def test_a_run_from_shards_loses_a_host_and_resumes_with_the_hook(root, monkeypatch):
    monkeypatch.setenv("PATCHSWARM_ENGINE_SETTINGS", "1")
    with jobs.run_fleet(root, PAGE) as fleet:  # a short path, for Ray's sockets
        first_run(fleet)
        resumed_run(fleet)
        assert Declaration.decode(fleet.cluster.head.client.versions(jobs.STREAM)[0].engine_settings).binding
