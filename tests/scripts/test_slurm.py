"""serve.sbatch under a real Slurm with two nodes, real daemons and a stand-in for the engine."""

import os
import re
import signal

import pytest
from local_fleet import COMMAND
from support.daemons.serving import command_of, descendants
from support.system.slurm_site import REQUEST, site_in

pytestmark = [pytest.mark.slow, pytest.mark.real_start]


@pytest.fixture
def site(root):
    with site_in(root) as site:
        site.publish(1)
        yield site


def generated(answer):
    status, body = answer()
    assert status == 200, body
    return int(body["weight_version"]), int(body["choices"][0]["text"])


def option(arguments, name):
    return arguments[arguments.index(name) + 1]


def test_an_engine_on_two_nodes_drains_when_it_is_preempted_and_comes_back_on_its_homes(site):
    slurm = site.slurm
    job = site.submit("--nodes 2 --exclusive", "--engine", "vllm", "--grace", "100s", "--", "--hold", site.hold)
    send = site.gateway(job, 1)
    slurm.until(lambda: len(site.events(job, "started")) == 2)
    starts = {(option(each, "--node-rank"), option(each, "--master-addr")) for each in site.events(job, "started")}
    assert starts == {("0", site.nodes[0].address), ("1", site.nodes[0].address)}
    assert not any(site.token in word for pid in descendants(os.getpid()) for word in command_of(pid))

    answer = site.held_request(send)
    urgent = slurm.submit("--partition=urgent", "--nodes=2", "--exclusive", "--wrap", "true")
    slurm.until(lambda: "gateway stopping" in slurm.log(job))
    slurm.login.run("scancel", "--signal=TERM", job)  # as at the end of the grace time
    site.publish(2)
    assert site.events(job, "stopped") == []
    site.hold.unlink()
    assert generated(answer) == (1, 1)

    send = site.gateway(job, 2, run=1)
    assert site.ended(urgent) == ("COMPLETED", 0, 0)
    assert "requeueing after a preemption" in slurm.log(job)
    assert slurm.log(job).count('"joined"') == 2, "only in the first run"
    assert len({each[1] for each in site.events(job, "started")}) == 1, "the model's path keys the delta check"
    assert slurm.show(job)["PreemptTime"] == "None", "the script tells a preemption from a failure by this"

    answer = site.held_request(send)
    slurm.login.run("scancel", job)
    slurm.until(lambda: len(re.findall("(?m)^0: .*gateway stopping", slurm.log(job))) == 2)
    site.hold.unlink()
    assert generated(answer) == (2, 2)
    assert site.ended(job) == ("CANCELLED", 0, 1)
    assert len(site.events(job, "stopped")) == 2, "by serve, in both runs"


def test_jobs_share_nodes_and_are_requeued_before_the_time_limit_and_after_a_crash(site):
    slurm = site.slurm
    alone = site.submit("--nodes 1 --nodelist n1 --time 60", "--engine", "vllm")
    spanning = site.submit("--nodes 2", "--engine=sglang")
    for job in (alone, spanning):
        assert generated(site.gateway(job, 1)("/v1/completions", REQUEST)) == (1, 1)
    assert "--nnodes" not in site.events(alone, "started")[0]
    assert option(site.events(spanning, "started")[0], "--dist-init-addr").startswith(f"{site.nodes[0].address}:")
    homes = sorted(str(path.parent.relative_to(site.root)) for path in site.root.glob("n?/*/format"))
    assert homes == ["n1/0", "n1/1", "n2/0"]

    slurm.login.run("scontrol", "update", f"JobId={alone}", "EndTime=now+140")
    lines = {pid: command_of(pid) for pid in descendants(os.getpid())}
    (second,) = (pid for pid, line in lines.items() if str(COMMAND) in line and line[-3:-1] == ["--node-rank", "1"])
    os.kill(second, signal.SIGKILL)
    site.gateway(spanning, 1, run=1)
    assert "requeueing after code 137" in slurm.log(spanning)
    slurm.until(lambda: slurm.show(alone)["Restarts"] != "0")
    assert "requeueing after code 0" in slurm.log(alone)
    assert site.events(alone, "stopped")


def test_a_job_that_cannot_work_is_not_requeued_for_ever(site):
    slurm, shared = site.slurm, site.root / "shared"
    failing = site.root / "failing/patchswarm"
    failing.parent.mkdir()
    failing.write_text("#!/bin/sh\n[ $SLURM_ARRAY_TASK_ID = 0 ] && exec sleep 600\nexit 5\n")
    failing.chmod(0o755)
    array = site.submit("--array=0-1", "--engine", "vllm", PATH=f"{failing.parent}:/usr/bin:/bin")
    expected = {
        f"{array}_1": (5, 2, "3 runs in a row"),
        site.submit("-N2", "--engine", "vllm", "--", "--exit", "2"): (12, 0, "would end with code 12 too"),
        site.submit("-N2", "--engine", "vllm", PATCHSWARM_SLURM_DIR=shared): (2, 0, f"sees the {shared} of n"),
        site.submit("-N1", "--engine", "vllm", PATCHSWARM_SLURM_DIR=""): (2, 0, "set PATCHSWARM_SLURM_DIR"),
        site.submit("-N1", "--engine", "vllm", "--join", "x"): (2, 0, "give the token in PATCHSWARM_JOIN_TOKEN"),
    }
    for job, (code, restarts, text) in expected.items():
        assert site.ended(job) == ("FAILED", code, restarts), slurm.log(job)
        assert text in slurm.log(job)
    assert slurm.show(f"{array}_0").items() >= {"JobState": "RUNNING", "Restarts": "0"}.items()
    assert list(slurm.folder.glob(".patchswarm-*")) == []
