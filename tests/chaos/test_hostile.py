"""One hostile member does at once all that scripts/chaos/hostile times: no one is left out, no wrong byte passes."""

from pathlib import Path

import pytest
from daemon.single import short_path
from wanlab.attacker import ATTACKS
from wanlab.hostile import MOST_MEMORY_MIB, Way, siege_of

MIB = 2**20
MEMORY = Path("/dev/shm")

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]  # seven daemons on whatever machine this is


@pytest.fixture
def siege():
    with short_path(MEMORY if MEMORY.is_dir() else None) as root, siege_of(root, 1, 4 * MIB) as siege:
        yield siege


def test_every_honest_host_completes_whatever_one_member_does(siege):
    siege.round(Way("the first version", daemon=False))
    found = siege.round(Way("all at once", "other have", tuple(ATTACKS), niceness=0))
    assert found.complete == len(siege.honest)
    assert found.wrong_senders == 0
    assert found.memory_bytes < MOST_MEMORY_MIB * MIB
    assert found.hung_up > 0, "it was hostile enough to be noticed"
