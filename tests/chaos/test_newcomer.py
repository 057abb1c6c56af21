"""A host that joins takes the whole model over the same links as everyone's next steps, which are not late for it."""

import shutil
import statistics

import numpy as np
import pytest
from benchmarks.step.meter import repeating
from daemon.single import short_path
from local_fleet.polling import until
from support.checkpoints import model, write
from wanlab.lab import running
from wanlab.plan import MBIT, Host, Plan, Site
from wanlab.swarm import STREAM, Swarm

pytestmark = [pytest.mark.timeout(180), pytest.mark.slow]

WAN = 100 * MBIT
MODEL_BYTES, STEP_BYTES = 200_000_000, 5_000_000
STEPS = 3


@pytest.fixture
def root():
    with short_path("/dev/shm") as made:
        yield made


def test_a_step_is_hardly_later_when_a_newcomer_takes_the_model(root):
    """Both come over the uplink of the head's site: the member's and the newcomer's are far from each other.

    That link is the limit, so a step is later by the factor by which the link carries more than the step meanwhile.
    """
    sites = tuple(Site(name, WAN, WAN) for name in "abc")
    hosts = (Host("head", "a", WAN, WAN), Host("b1", "b", WAN, WAN), Host("c1", "c", WAN, WAN))
    plan = Plan(sites, hosts, {("a", "b"): 0.01, ("a", "c"): 0.01, ("b", "c"): 0.08})
    random = np.random.default_rng(3)
    kept = random.integers(64, size=MODEL_BYTES, dtype=np.uint8).tobytes()  # so the snapshot is smaller than the blocks
    with running(plan) as lab, Swarm(lab, root) as swarm:

        def publish():
            side = {"model.bin": kept, "step.bin": random.bytes(STEP_BYTES)}
            directory = write(root / "trainer", model(), side=side)
            version = swarm.publish(directory).version
            while swarm.nodes["b1"].client.wait(STREAM, version, 60.0) is None:
                pass
            shutil.rmtree(directory)

        def step():
            """Return the bytes on the head's uplink for each byte of a step, while most of that step crosses it."""
            since = lab.link_bytes()["head up"]
            until(lambda: lab.link_bytes()["head up"] > since + 2 * STEP_BYTES, "the newcomer uses the link", 30.0)
            samples = [lab.link_bytes()]
            with repeating(lambda: samples.append(lab.link_bytes()), 0.01):
                publish()
            came, sent = ([each[link] for each in samples] for link in ("b1 down", "head up"))
            first, last = np.interp(came[-1] - np.array([0.9, 0.1]) * STEP_BYTES, came, sent)
            return (last - first) / (0.8 * STEP_BYTES)

        swarm.start(["head", "b1"])
        publish()
        lab.set_rate("b wan up", WAN / 10)  # or the newcomer would take the model from the member alone
        swarm.join("c1")
        factors = [step()]
        while len(factors) < STEPS and lab.link_bytes()["c1 down"] < MODEL_BYTES / 3:  # fewer on a busy machine
            factors.append(step())
        newcomer = swarm.nodes["c1"].client
        assert newcomer.status(STREAM).current is None, "it was through before the steps were"
        assert statistics.median(factors) < 1.2, factors
        assert newcomer.wait(STREAM, len(factors) + 1, 60.0) is not None
