"""Real daemons and `serve` on disks whose syncs take 4 s, or on which a call hangs."""

import contextlib
import os
import shutil
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

pytest.importorskip("torch")

import torch
import xxhash
from daemon.conftest import WAIT_S, empty_fleet
from daemon.engines.sharded_model import save
from local_fleet import Node
from local_fleet.served_host import Served
from support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not shutil.which("cc"), reason="needs a C compiler")]

SOURCE = Path(__file__).parents[2] / "support/running/slow_sync.c"


def write_step(folder, version):
    """Write a checkpoint, and return the token that an engine gives for it."""
    weights = torch.randn(64, 64, generator=torch.manual_seed(1)).bfloat16()
    weights.view(torch.int16).view(-1)[5::61] += version
    save(folder, {"embed": weights})
    (folder / "config.json").write_text("{}")
    return xxhash.xxh3_64(weights.view(torch.uint8).numpy()).hexdigest()


@pytest.mark.timeout(600)
@pytest.mark.parametrize("rebuild", ["on-demand", "each-step"])
def test_rollouts_and_heartbeats_wait_for_no_sync(request, root, rebuild):
    """No sync ends before a round of calls that began after it. A call that waits for one thus never returns."""
    syncs, tokens = root / "syncs", {version: write_step(root / str(version), version) for version in (1, 2, 3)}
    subprocess.run(["cc", "-shared", "-fPIC", "-o", root / "slow.so", SOURCE], check=True)
    slowed = "env", f"LD_PRELOAD={root}/slow.so", f"SLOW_SYNC={syncs}"
    with ThreadPoolExecutor(1) as trainer, empty_fleet(request, root) as fleet, contextlib.ExitStack() as stack:
        (head := fleet.enrol(Node(root, "head", "a"))).enter = slowed
        head.start()
        (host := fleet.enrol(Node(root, "host", "b"), "--rebuild", rebuild)).enter = slowed
        host.start()
        head.client.publish(root / "1", stream="qwen")
        stack.callback((served := Served(host, "qwen", "--no-delta-check")).stop)
        served.answer(1)
        head.client.wait_fleet("qwen", 1, until="serving", timeout_s=WAIT_S)

        syncs.mkdir()
        stack.callback(shutil.rmtree, syncs, ignore_errors=True)
        steps = trainer.submit(lambda: [head.client.publish(root / each, stream="qwen").version for each in "23"])
        serving, stalled, rounds_s = 1, 0, []
        while serving != 3 or not steps.done():
            waiting, began_s = list(syncs.iterdir()), time.monotonic()
            assert not [each for each in waiting if each.name.startswith("loop")]
            label, token = served.ask()
            assert token in [tokens[each] for each in label]
            assert all(each.client.status("qwen").current and each.client.node() for each in (head, host))
            (shown,) = (each for each in head.client.fleet("qwen").hosts if each.role == "rollout")
            assert shown.online
            rounds_s.append(time.monotonic() - began_s)
            for each in waiting:
                each.unlink()
            serving, stalled = shown.serving, stalled + len(waiting)
            assert not (steps.done() and steps.exception())
            time.sleep(0.2)
        print(f"{stalled} syncs; the longest of {len(rounds_s)} rounds took {max(rounds_s):.2f} s")
        assert steps.result() == [2, 3]
        assert stalled > 10
        assert len(served.noted("start")) == 1


@pytest.mark.timeout(600)
def test_a_host_reports_a_build_that_hangs_although_its_disk_syncs(request, root):
    def problem():
        return next(each.problem for each in head.client.fleet("qwen").hosts if each.role == "rollout")

    subprocess.run(["cc", "-shared", "-fPIC", "-o", root / "hung.so", SOURCE.with_name("hung_rename.c")], check=True)
    with empty_fleet(request, root) as fleet:
        (head := fleet.enrol(Node(root, "head", "a"))).start()
        host = fleet.enrol(Node(root, "host", "b"), "--rebuild", "each-step")
        host.enter = "env", f"LD_PRELOAD={root}/hung.so", f"HUNG_RENAME={root}/fifo"
        host.start()
        for version in 1, 2:
            write_step(root / str(version), version)
        head.client.publish(root / "1", stream="qwen")
        head.client.wait_fleet("qwen", 1, until="committed", timeout_s=WAIT_S)

        os.mkfifo(root / "fifo")
        head.client.publish(root / "2", stream="qwen")
        try:
            wait_until(problem, 200)
            assert "its update has hung" in problem()
        finally:
            with (root / "fifo").open("r+b", buffering=0):
                (root / "fifo").unlink()
        head.client.wait_fleet("qwen", 2, until="committed", timeout_s=WAIT_S)
        assert not problem()
