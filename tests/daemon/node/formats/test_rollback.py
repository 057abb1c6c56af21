"""A rollback never gives one number to two steps."""

import asyncio
from unittest import mock

import pytest
from daemon.node.formats.runs import FP8, files, new_step
from daemon.single import STREAM
from support.streams import read_tree

from patchswarm.daemon.ipc.errors import PublishBusyError
from patchswarm.daemon.node.publish.formats import HeadFormats

pytestmark = [pytest.mark.virtual_clock, pytest.mark.extended]


def latest(run):
    return [run.head.driver.view.records.head_header(each).version for each in (STREAM, FP8)]


async def test_a_rollback_does_not_join_two_steps_that_a_head_gave_one_number(run):
    await run.step("head", 0)
    await run.step("head", 1, ["fp8"])
    with mock.patch.object(HeadFormats, "first_free", return_value=0):  # as a head does that never saw version 2
        await run.step("head", 2, ["bf16"])
    await run.step("head", 3)
    result = await asyncio.to_thread(run.client().rollback, STREAM, 2)
    assert latest(run) == [4, 3]
    assert any("drops fp8" in each for each in result.warnings)
    assert read_tree((await run.head.committed(STREAM, 4)).path) == files("bf16", 2)


async def test_a_rollback_during_a_publish_changes_no_format(run):
    await run.step("head", 0)
    await run.step("head", 1)
    async with run.head.node.publisher.reserve(STREAM, format=new_step("bf16", "fp8")["bf16"]):
        with pytest.raises(PublishBusyError):
            await asyncio.to_thread(run.client().rollback, STREAM, 1)
    assert latest(run) == [2, 2]


async def test_a_rollback_reports_a_publish_between_its_formats(run):
    history = run.head.node.service.history
    roll_back = history._roll_back

    async def interrupted(stream, *arguments):
        if stream == FP8:
            await run.step("head", 2)
        return await roll_back(stream, *arguments)

    await run.step("head", 0)
    await run.step("head", 1)
    with mock.patch.object(history, "_roll_back", interrupted), pytest.raises(PublishBusyError, match="3 in qwen, 5"):
        await asyncio.to_thread(run.client().rollback, STREAM, 1)
