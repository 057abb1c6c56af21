"""A publish token, and the order of its jobs, hold for all formats of its stream and for nothing else."""

import asyncio
from pathlib import Path

import pytest
from daemon.node.formats.runs import BOTH, FP8, Run, new_step, stream_of
from daemon.single import STREAM
from support.ranks.socket_ranks import LAYOUT
from support.timing import PATIENCE_S, until

from patchswarm import AsyncClient
from patchswarm.daemon.config.home import Home
from patchswarm.daemon.config.schema import NOT_SERVED, Config, Stream
from patchswarm.daemon.ipc.errors import LocalError, NotPublisherError
from patchswarm.daemon.ipc.fleet import Registration, ServedVersion
from patchswarm.daemon.ipc.messages import Begin, Granted, Stranded
from patchswarm.daemon.node.tensor_socket import remote_trainers
from patchswarm.daemon.trainer.transport.channel import Channel

pytestmark = [pytest.mark.virtual_clock, pytest.mark.extended]


async def test_a_requeued_job_goes_on_with_steps_in_both_formats_on_another_node(run):
    for name in BOTH:
        await run.host(name)
    await run.trainer("first", "job 1")
    for steps in range(2):
        await run.step("first", steps)
        await run.has(steps + 1, steps)
    await run.put("first", 2, new_step(*BOTH)["bf16"])  # and is preempted before the second format
    await run.hand_off("first")
    await run.stop("first")

    second = await run.trainer("second", "job 2")
    results = await run.step("second", 3)
    assert results[0].version == 4
    assert all(each.patch_bytes < each.full_bytes / 10 for each in results)
    await run.has(4, 3)
    assert run.head.snapshots(STREAM) == run.head.snapshots(FP8) == [1]
    assert [run.followed(name) for name in (*BOTH, "second")] == [[STREAM], [FP8], [STREAM, FP8]]
    for node in run.head, second:
        assert not any(node.node.replicas[each].slots.slots() for each in (STREAM, FP8)), "neither has a copy"

    await run.start("first")
    for own in new_step(*BOTH, "int4").values():
        with pytest.raises(NotPublisherError, match="job 1 is superseded"):
            await run.put("first", 4, own)
    assert run.followed("head") == [STREAM, FP8]


async def test_a_trainer_node_waits_for_its_last_format_to_leave_and_keeps_it_over_a_restart(run):
    await run.host("bf16")
    await run.trainer("trainer", "job")
    await run.step("trainer", 0)
    await run.has(1, 0, ["bf16"])
    await run.stop("trainer")
    await run.start("trainer")
    await asyncio.sleep(10)
    assert await run.stranded("trainer") == Stranded(1, "fp8")
    await run.host("fp8")
    await run.hand_off("trainer")
    assert all(each.patch_bytes < each.full_bytes / 10 for each in await run.step("trainer", 1))
    await run.has(2, 1)


async def test_a_new_job_ends_the_running_publish_of_another_format_but_a_job_not_its_own(run):
    old, _ = await run.trainer("old", "job 1"), await run.trainer("new", "job 2")
    await run.step("old", 0)
    step = new_step(*BOTH)
    with await asyncio.to_thread(Channel, old.socket, FP8, PATIENCE_S) as channel:
        await asyncio.to_thread(channel.call, Begin(LAYOUT, "", [old.driver.node], format=step["fp8"]), Granted)
        assert (await run.put("old", 1, step["bf16"])).version == 2
        assert run.head.node.publisher.is_publishing(FP8)
        assert (await run.put("new", 2, new_step(*BOTH)["bf16"])).version == 3
        assert not run.head.node.publisher.is_publishing(FP8)


async def test_a_token_publishes_no_other_stream_and_creates_only_so_many(root, monkeypatch):
    monkeypatch.setattr(remote_trainers, "_FORMAT_STREAMS", 1)
    async with Run(root, streams={"follow": ["*"]}) as run:
        await run.put("head", 0, None, stream_of("big"))
        await run.trainer("trainer", "job")
        await run.step("trainer", 0)
        await run.trainer("other", "job", FP8)
        step = new_step("bf16", "fp8", "big", "int4")
        for node, own, stream, reason in [
            ("trainer", step["big"], "", "qwen.big, which is in use"),
            ("trainer", None, stream_of("big"), "qwen.big, which is in use"),
            ("trainer", None, stream_of("new"), "names none of them"),
            ("trainer", step["fp8"], stream_of("new"), "names none of them"),
            ("trainer", step["bf16"], stream_of("new"), "names none of them"),
            ("trainer", step["fp8"], "llama.fp8", "token is for stream qwen"),
            ("trainer", step["int4"], "", "the limit for a publish token"),
            ("other", step["fp8"], "", "names none of them"),
            ("other", None, FP8, "is the format fp8 of qwen"),
        ]:
            with pytest.raises(LocalError, match=reason):
                await run.put(node, 1, own, stream)
        streams = run.client().cluster_streams
        assert {each.stream: each.version for each in (await asyncio.to_thread(streams)).streams} == dict.fromkeys(
            [STREAM, stream_of("big"), FP8], 1
        )
        assert run.followed("trainer") == [STREAM, FP8]
        assert (await run.step("trainer", 1))[0].version == 2


async def test_a_token_does_not_take_the_name_for_which_another_token_waits(run):
    await run.trainer("trainer", "job")
    await run.step("trainer", 0)
    run.head.invite(ttl_s=60, publish=stream_of("big"))
    with pytest.raises(NotPublisherError, match=r"qwen\.big, which is in use"):
        await run.put("trainer", 1, new_step("bf16", "big")["big"])
    await asyncio.sleep(61)
    assert (await run.step("trainer", 1, ("bf16", "big")))[1].version == 2


async def test_formats_take_the_main_streams_settings_unless_they_have_a_table(root):
    tables = {STREAM: {"keep_replica": True, "full_every": 2}, stream_of("int4"): {"bands": 1}}
    async with Run(root, stream=tables) as run:
        await run.trainer("trainer", "job")
        for steps in range(4):
            await run.step("trainer", steps, (*BOTH, "int4"))
        for stream in STREAM, FP8:
            await run.head.committed(stream, 4)
            await until(lambda stream=stream: run.head.snapshots(stream)[1:])
        assert run.head.driver.view.is_seeding(stream_of("int4"))
        assert run.head.snapshots(stream_of("int4")) == [1]


async def test_a_serving_host_that_names_the_main_stream_stores_only_its_format(run):
    await run.step("head", 0)
    host = await run.host("fp8", STREAM, NOT_SERVED)
    async with AsyncClient(host.socket) as client:
        await client.register_gateway("g", Registration(streams={FP8: ServedVersion(epoch=1, version=1)}, ttl_s=600))
    await run.has(1, 0, ["fp8"])
    assert run.followed("fp8") == [FP8]
    await run.stop("fp8")
    await run.start("fp8")
    assert run.followed("fp8") == [FP8]


def test_a_base_of_its_own_leaves_a_format_the_other_settings():
    config = Config(stream={"s": Stream(full_every=3, base=Path("/bf16")), "s.fp8": Stream(base=Path("/fp8"))})
    assert config.of_stream("s.fp8", "s") == Stream(full_every=3, base=Path("/fp8"))
    assert config.of_stream("s.fp8") == config.of_stream("s.fp8", "s.fp8") == Stream(base=Path("/fp8"))


@pytest.mark.parametrize(("line", "keeps"), [("keep_replica = false", False), ('base = "/fp8"', True), ("", True)])
def test_a_format_may_set_a_key_back_to_its_default(tmp_path, line, keeps):
    config = Config.parse(f'[stream.s]\nkeep_replica = true\n[stream."s.fp8"]\n{line}', Home(tmp_path))
    assert config.keeps_replica("s.fp8", "s") == keeps
    assert not config.of_stream("s.fp8", "s").always_anchors
