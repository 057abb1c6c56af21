"""A host that joins takes the whole model over the same links as everyone's next steps, which are not late for it."""

import shutil
import statistics
import time

import numpy as np
import pytest
from daemon.single import short_path
from support.checkpoints import model, write
from support.timing import MS
from wanlab.lab import running
from wanlab.plan import MBIT, Host, Plan, Site
from wanlab.swarm import STREAM, Swarm

pytestmark = [pytest.mark.timeout(180), pytest.mark.slow]  # it compares wall times, so it needs an idle machine

WAN = 100 * MBIT
MODEL_BYTES, STEP_BYTES = 120_000_000, 5_000_000
STEPS = 3


@pytest.fixture
def root():
    with short_path("/dev/shm") as made:
        yield made


def test_a_step_is_hardly_later_when_a_newcomer_takes_the_model(root):
    """Both come over the uplink of the head's site: the member's and the newcomer's are far from each other."""
    sites = tuple(Site(name, WAN, WAN) for name in "abc")
    hosts = (Host("head", "a", WAN, WAN), Host("b1", "b", WAN, WAN), Host("c1", "c", WAN, WAN))
    plan = Plan(sites, hosts, {("a", "b"): 0.01, ("a", "c"): 0.01, ("b", "c"): 0.08})
    random = np.random.default_rng(3)
    kept = random.bytes(MODEL_BYTES)
    with running(plan) as lab, Swarm(lab, root) as swarm:

        def step():
            """Seconds from the announcement of a version to its commit in site b."""
            side = {"model.bin": kept, "step.bin": random.bytes(STEP_BYTES)}
            directory = write(root / "trainer", model(), side=side)
            announced = swarm.publish(directory)
            member = swarm.nodes["b1"].client
            while (current := member.wait(STREAM, announced.version, 60.0)) is None:
                pass
            shutil.rmtree(directory)
            return current.committed_at - announced.announced_at

        swarm.start(["head", "b1"])
        step()
        alone_s = [step() for _ in range(STEPS)]
        swarm.join("c1")
        time.sleep(1500 * MS)
        beside_s = [step() for _ in range(STEPS)]
        newcomer = swarm.nodes["c1"].client
        print("alone", alone_s, "beside", beside_s)
        assert newcomer.status(STREAM).current is None, "it was through before the steps were"
        assert statistics.median(beside_s) < 1.5 * statistics.median(alone_s)
        assert newcomer.wait(STREAM, 2 * STEPS + 1, 60.0) is not None
