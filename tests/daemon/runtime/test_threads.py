"""Small work goes to threads and comes back to the event loop, whoever has stopped waiting meanwhile."""

import asyncio
import subprocess
import sys
import threading
import weakref
from functools import partial

import pytest
from support.timing import MS, PATIENCE_S, until

from patchswarm.daemon.runtime.threads import Workers, cancellable, shielded


@pytest.fixture
def workers():
    made = Workers(2, "test")
    yield made
    made.close()


async def test_work_is_done_in_another_thread_and_its_result_comes_back(workers):
    assert await workers.do(threading.get_ident) != threading.get_ident()
    assert await asyncio.gather(*(workers.do(partial(pow, 2, n)) for n in range(100))) == [2**n for n in range(100)]


async def test_an_error_reaches_who_waits_and_the_thread_goes_on(workers):
    for _ in range(3):  # more than there are threads
        with pytest.raises(ZeroDivisionError):
            await workers.do(lambda: 1 // 0)
    assert await workers.do(lambda: 1) == 1


async def test_what_was_cancelled_before_its_turn_is_not_begun():
    workers, go_on, begun = Workers(1, "test"), threading.Event(), []
    first = workers.do(go_on.wait)
    second = workers.do(partial(begun.append, 1))
    second.cancel()
    go_on.set()
    assert await first
    await workers.do(lambda: None)
    assert begun == []
    workers.close()


async def test_who_stops_waiting_does_not_disturb_the_thread(workers):
    started, go_on = threading.Event(), threading.Event()

    def work():
        started.set()
        go_on.wait()

    waiting = workers.do(work)
    await asyncio.to_thread(started.wait)
    waiting.cancel()
    go_on.set()
    assert await asyncio.gather(*(workers.do(lambda: 1) for _ in range(4))) == [1] * 4


async def test_a_thread_that_has_nothing_to_do_keeps_nothing_of_what_it_did(workers):
    class Chunk:
        pass

    chunk = Chunk()
    gone = weakref.ref(chunk)
    await workers.do(partial(id, chunk))
    del chunk
    await until(lambda: gone() is None)


async def test_a_cancellation_is_passed_on_although_a_task_group_fails_while_stopping():
    began = asyncio.Event()

    async def fail_at_the_end():
        began.set()
        try:
            await asyncio.Event().wait()
        finally:
            raise OSError("reset")

    async def group():
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(fail_at_the_end())

    task = asyncio.create_task(cancellable(group()))
    await began.wait()
    task.cancel()
    await asyncio.wait([task])
    assert task.cancelled()


async def test_closed_threads_finish_what_they_have_and_take_no_more():
    workers = Workers(2, "closing")
    had = [workers.do(partial(int, n)) for n in range(20)]
    workers.close()
    workers.close()
    with pytest.raises(RuntimeError, match="is closed"):
        workers.do(lambda: 1)
    assert await asyncio.gather(*had) == list(range(20))
    await until(lambda: not any(each.name.startswith("closing") for each in threading.enumerate()))


ENDING = f"""
import asyncio, sys, time
from pathlib import Path
from patchswarm.daemon.runtime.threads import Workers

def work():
    Path(sys.argv[1]).write_text("half")
    time.sleep({500 * MS})
    Path(sys.argv[1]).write_text("whole")

async def main():
    workers = Workers(2, "test")
    workers.do(work)
    while not Path(sys.argv[1]).exists():
        await asyncio.sleep({10 * MS})
    if sys.argv[2] == "closed":
        workers.close()

asyncio.run(main())
"""


@pytest.mark.extended
@pytest.mark.parametrize("how", ["closed", "left open"])
def test_a_process_that_ends_finishes_what_was_begun(tmp_path, how):
    subprocess.run([sys.executable, "-c", ENDING, str(tmp_path / "file"), how], check=True, timeout=PATIENCE_S)
    assert (tmp_path / "file").read_text() == "whole"


async def test_shielded_work_outlasts_its_caller_and_its_error_is_not_logged(monkeypatch):
    loop, logged = asyncio.get_running_loop(), []
    monkeypatch.setattr(loop, "call_exception_handler", logged.append)
    work = loop.create_future()
    caller = asyncio.create_task(shielded(work))
    await asyncio.sleep(0)
    caller.cancel()
    await asyncio.wait([caller])
    work.set_exception(ValueError("stopped"))
    await asyncio.sleep(0)
    with pytest.raises(ValueError, match="stopped"):
        await shielded(work)
    assert caller.cancelled()
    assert not logged
