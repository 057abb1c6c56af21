"""Delay threads and event loops as a busy machine does, so that rare races show within a few runs (`--jitter`).

A seed picks a few kinds of thread jobs and makes them slow for a whole test. That reorders more than equal noise would.
It also picks kinds whose jobs end before the event loop goes on. On Python 3.14, awaiting those lets no other task run.
"""

import asyncio
import functools
import random
import time
from concurrent.futures import ThreadPoolExecutor, wait

SLOW_KINDS = 0.25
DELAYS_S = (0.01, 0.05, 0.2)
BUDGET_S = 1.0  # for each kind
EARLY_KINDS = 0.5
EARLY_S = 0.02
STALL_S = 0.3
STALL_EVERY_S = 2.0

_sleep, _now = time.sleep, time.perf_counter


def _kind(job):
    while isinstance(job, functools.partial):
        job = job.args[0] if getattr(job.func, "__qualname__", "") == "Context.run" else job.func
    return getattr(job, "__qualname__", type(job).__name__)


def apply(seed, replace=setattr):
    """Delay this process. The same seed slows the same kinds of jobs, but does not repeat a run exactly."""
    submit, sleep, noise, spent = ThreadPoolExecutor.submit, asyncio.sleep, random.Random(seed), {}
    stall_s = _now() + noise.expovariate(1 / STALL_EVERY_S)

    @functools.cache
    def delay_of(kind):
        choice = random.Random(f"{seed} {kind}")
        return choice.choice(DELAYS_S) if choice.random() < SLOW_KINDS else 0

    def delay(kind):
        if delay_of(kind) and spent.get(kind, 0) < BUDGET_S and noise.random() < 0.4:
            spent[kind] = spent.get(kind, 0) + delay_of(kind)
            _sleep(delay_of(kind))

    @functools.cache
    def ends_early(kind):
        return not delay_of(kind) and random.Random(f"{seed} early {kind}").random() < EARLY_KINDS

    def let_end(kind, future):
        if asyncio._get_running_loop() and ends_early(kind) and spent.get(kind, 0) < BUDGET_S:
            began_s = _now()
            wait([future], EARLY_S)
            spent[kind] = spent.get(kind, 0) + _now() - began_s
        return future

    def submit_slowly(pool, job, /, *arguments, **options):
        def run():
            delay(_kind(job))
            try:
                return job(*arguments, **options)
            finally:
                delay(_kind(job))

        return let_end(_kind(job), submit(pool, run))

    async def stall_and_sleep(*arguments, **options):
        nonlocal stall_s
        if _now() > stall_s:
            _sleep(noise.uniform(0, STALL_S))
            stall_s = _now() + noise.expovariate(1 / STALL_EVERY_S)
        return await sleep(*arguments, **options)

    replace(ThreadPoolExecutor, "submit", submit_slowly)
    replace(asyncio, "sleep", stall_and_sleep)
