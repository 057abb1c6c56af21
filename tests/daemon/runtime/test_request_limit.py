"""More requests run at once on a long path, but not on a full or slow one."""

import asyncio
import time

import pytest
from support.timing import takes

from patchswarm.daemon.runtime.request_limit import RequestLimit

pytestmark = pytest.mark.virtual_clock

SIZE = 250_000


async def transfer(limit, count, *, rtt_s=0.15, rate=1e12, before=lambda: asyncio.sleep(0)):
    """Send requests through one link, and return the most that ran at once."""
    running = most = free_s = 0

    async def request():
        nonlocal running, most, free_s
        most = max(most, running := running + 1)
        await before()
        with limit.measuring(SIZE):
            free_s = max(free_s, time.monotonic()) + SIZE / rate
            await asyncio.sleep(free_s + rtt_s - time.monotonic())
        running -= 1

    await limit.run([(SIZE, request)] * count)
    return most


async def test_a_long_path_gets_twice_the_requests_in_each_round_trip():
    with takes(8 * 0.15):
        assert await transfer(RequestLimit(4, 1 << 30), 4 + 8 + 16 + 32 + 4 * 64) == 64


async def test_a_path_that_has_become_longer_is_measured_anew():
    await transfer(limit := RequestLimit(4, 1 << 30), 4, rtt_s=0.01)
    await transfer(limit, 200)
    assert limit.count == 64


async def test_memory_bounds_all_but_the_least_requests():
    assert [await transfer(RequestLimit(4, count * SIZE), 100) for count in (0, 10)] == [4, 10]


@pytest.mark.parametrize(("rate", "most"), [(5e6, 18), (1e5, 4)])
async def test_a_full_link_gets_few_requests_and_stays_full(rate, most):
    with takes(200 * SIZE / rate, 200 * SIZE / rate + 0.2):
        assert await transfer(RequestLimit(4, 1 << 30), 200, rate=rate) <= most


async def test_requests_that_wait_for_a_rate_limit_do_not_pile_up():
    pacing = asyncio.Lock()

    async def throttle():
        async with pacing:
            await asyncio.sleep(0.1)

    assert await transfer(RequestLimit(4, 1 << 30), 100, before=throttle) <= 6


async def test_an_error_ends_the_other_jobs_frees_their_turns_and_resets_the_limit():
    async def fail():
        with limit.measuring(SIZE):
            raise OSError("reset")

    await transfer(limit := RequestLimit(4, 1 << 30), 200)
    with pytest.raises(OSError, match="reset"):
        await limit.run([(SIZE, asyncio.Event().wait)] * 9 + [(SIZE, fail)])
    with takes(2 * 0.15):
        await transfer(limit, 4 + 8)
