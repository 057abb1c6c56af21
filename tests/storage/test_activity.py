"""Work counts as asleep only while all of its lasting threads are blocked."""

import asyncio
import threading
import time

import pytest
from support.timing import wait_until

from patchswarm.daemon.runtime.threads import Pace
from patchswarm.storage import batch_sync
from patchswarm.storage.activity import Activity, TrackedPool
from patchswarm.storage.batch_sync import sync_all
from patchswarm.storage.files import Files
from patchswarm.storage.parallel import for_each


def test_a_blocked_job_is_asleep_although_short_jobs_and_foreign_work_run():
    def spin():
        while not ended.is_set():
            pass

    activity, ended = Activity(), threading.Event()
    assert not activity.is_asleep()
    with TrackedPool(3) as pool:
        try:
            pool.submit(spin)
            with activity.tracking():
                pool.submit(ended.wait)
                wait_until(lambda: pool.submit(sum, [1]).result() and activity.is_asleep())
        finally:
            ended.set()
    assert not activity.is_asleep()


def test_a_job_is_awake_while_one_of_its_helpers_runs():
    def work(item):
        begun.wait()
        while item == "busy" and not ended.wait(0.001):
            turned.set()
        ended.wait()

    activity, begun, ended, turned = Activity(), threading.Barrier(3), threading.Event(), threading.Event()
    with TrackedPool(1) as pool, activity.tracking():
        try:
            pool.submit(for_each, work, ["blocked", "busy"], 2)
            begun.wait()
            for _ in range(20):
                for _ in range(2):
                    turned.clear()
                    turned.wait()
                assert not activity.is_asleep()
        finally:
            ended.set()


async def test_the_threads_of_a_task_count_for_the_activity_that_started_it():
    activity, ended = Activity(), threading.Event()
    asyncio.get_running_loop().set_default_executor(TrackedPool(2))
    with activity.tracking():
        task = asyncio.create_task(asyncio.to_thread(ended.wait))
    try:
        await asyncio.to_thread(wait_until, activity.is_asleep)
    finally:
        ended.set()
        await task


@pytest.mark.parametrize("wait", ["fsync", "syncfs", "pace"])
def test_a_long_sync_of_many_files_and_a_paced_check_are_awake(tmp_path, monkeypatch, wait):
    def sync(*_):
        turned.set()
        while not ended.wait(0.001 if wait == "fsync" else None):
            turned.set()

    activity, turned, ended, pace = Activity(), threading.Event(), threading.Event(), Pace(1)
    monkeypatch.setattr(batch_sync, "_syncfs_is_cheap", lambda *_: wait == "syncfs")
    monkeypatch.setattr(batch_sync, "_syncfs", sync)
    monkeypatch.setattr(batch_sync, "sync_folder", sync)
    monkeypatch.setattr(pace._stop, "wait", sync)
    with TrackedPool(1) as pool, activity.tracking():
        try:
            job = pool.submit(pace, 1) if wait == "pace" else pool.submit(sync_all, Files(), [str(tmp_path)] * 9, 0)
            turned.wait()
            for _ in range(20):
                for _ in range(2 * (wait == "fsync")):
                    turned.clear()
                    turned.wait()
                time.sleep(0.002)
                assert not activity.is_asleep()
        finally:
            ended.set()
        job.result()
