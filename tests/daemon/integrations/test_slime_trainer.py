"""slime's own train.py with its page's recipe, through a router to two real SGLang hosts. Run scripts/suites/slime.

The tests share one fleet and one training run, which each of them resumes.
"""

import os

import pytest

if not (os.environ.get("PATCHSWARM_TEST_TRAINER") and (SLIME := os.environ.get("PATCHSWARM_SLIME"))):
    pytest.skip("needs checkouts of slime and Megatron-LM: run scripts/suites/slime", allow_module_level=True)

from daemon.single import short_path
from demo_rl.cluster import STREAM
from support.trainers import slime_jobs as jobs

pytestmark = pytest.mark.timeout(2 * jobs.TIMEOUT_S)

HOOK = "--custom-update-weight-post-write-path patchswarm.integrations.slime.publish_weights"
SHARDS = "--custom-megatron-init-path patchswarm.integrations.slime.publish_from_shards"
SPARSE = ("--only-train-params-name-list", "linear_proj", "word_embeddings", "norm")
"""Steps must be large to tell versions apart. If they changed every tensor, the engines would load them in full."""


def job_of(fleet, rollouts, *flags, hook=HOOK, ranks=1):
    words = jobs.command("docs/frameworks/slime.md", "python3 train.py", fleet.examples | {HOOK: hook})
    assert hook in " ".join(words)
    return jobs.Job(fleet, SLIME, [*words, *SPARSE, *flags], rollouts=rollouts, ranks=ranks)


def last_rollout(fleet):
    return int((fleet.root / "saved/latest_checkpointed_iteration.txt").read_text())


def labels(fleet, count):
    versions = sorted(fleet.cluster.head.client.versions(STREAM), key=lambda each: each.version)
    return [each.label for each in versions[-count:]]


def assert_labelled(fleet, rollout, number, trained):
    """All samples of the rollout name version `number`, and come from the weights after rollout `trained`."""
    samples = jobs.samples_of(fleet, rollout)
    assert {version for each in samples for version in each["weight_versions"]} == {str(number)}
    assert {each["status"] for each in samples} <= {"completed", "truncated"}
    jobs.assert_sampled_from(fleet, samples, trained)


def warnings_of(job):
    marks = ("whose engine settings differ", "the trainer resumes after")
    return [line for line in job.log.read_text().splitlines() if any(mark in line for mark in marks)]


@pytest.fixture(scope="module")
def fleet():
    """A fleet after three rollouts. One host was killed during the second, and has started again."""
    with short_path() as root, jobs.run_fleet(root) as running:
        victim = running.cluster.hosts[1]
        with job_of(running, 3) as job:
            job.kill_while_generating(victim, rollout=1)
            job.wait()
        assert not warnings_of(job)
        assert job.log.read_text().count("'patchswarm/sample_lag_max': 0.0") == 2
        victim.start()
        running.wait_ready()
        yield running


def test_each_rollout_comes_from_the_version_it_names_although_a_host_dies(fleet):
    for rollout in range(3):
        assert_labelled(fleet, rollout, number=rollout, trained=rollout - 1)
    fleet.assert_holds(fleet.export(last_rollout(fleet)))


def test_a_resume_from_the_export_stays_on_policy(fleet):
    last = last_rollout(fleet)
    with job_of(fleet, last + 3, "--hf-checkpoint", fleet.export(last)) as job:
        job.wait()
    assert not warnings_of(job)
    assert labels(fleet, 3) == ["weight_v000000", "weight_v000001", "weight_v000002"]
    for number in (0, 1):
        assert_labelled(fleet, last + 1 + number, number, trained=last + number)
    fleet.assert_holds(fleet.export(last + 2))
    hosts = fleet.cluster.head.client.fleet(STREAM).hosts
    assert [each.method for host in hosts for each in host.gateways] == ["delta", "delta"]


def test_two_ranks_resume_on_policy_from_their_shards(fleet):
    last = last_rollout(fleet)
    with job_of(fleet, last + 3, "--sglang-enable-fp32-lm-head", hook=SHARDS, ranks=2) as job:
        job.wait()
    (warning,) = warnings_of(job)
    assert "--enable-fp32-lm-head" in warning
    assert labels(fleet, 3) == ["weight_v000001", "weight_v000002", "weight_v000003"]
    for number in (1, 2):
        assert_labelled(fleet, last + number, number, trained=last + number - 1)
    fleet.assert_holds(fleet.export(last + 2))


def test_a_resume_from_the_base_samples_from_the_base_and_warns(fleet):
    last = last_rollout(fleet)
    with job_of(fleet, last + 2) as job:
        job.wait()
    (warning,) = warnings_of(job)
    assert f"resumes after rollout {last}" in warning
    assert_labelled(fleet, last + 1, number=0, trained=-1)
    fleet.assert_holds(fleet.export(last + 1))
