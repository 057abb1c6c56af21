"""The commands that name a stream, for one with formats."""

import asyncio
import json

import pytest
from daemon.node.formats.runs import BOTH, FP8, Run, files, new_step, stream_of
from daemon.single import STREAM
from support.streams import read_tree
from support.timing import until

pytestmark = [pytest.mark.virtual_clock, pytest.mark.extended]


async def said(run, node, line, code=0):
    result = await run.command(node, *line.split())
    assert result.exit_code == code, result.output
    return " ".join(result.output.split())


async def test_a_pin_keeps_every_format_that_has_the_version(run):
    async def pinned():
        return [{each.version for each in await run.head.node.service.history.pins(name)} for name in (STREAM, FP8)]

    await run.step("head", 0, ["bf16"])
    await run.step("head", 1)
    await run.step("head", 2)
    assert "fp8" not in await said(run, "head", "pin --stream qwen --version 1")
    assert "as fp8" in await said(run, "head", "pin --stream qwen --version 2")
    await said(run, "head", "pin --stream qwen.fp8 --version 3")
    assert await pinned() == [{1, 2}, {2, 3}]
    for version in 2, 3:
        await said(run, "head", f"unpin --stream qwen --version {version}")
    assert await pinned() == [{1}, set()]
    assert "is not pinned" in await said(run, "head", "unpin --stream qwen --version 2", 7)
    assert "no version 9" in await said(run, "head", "pin --stream qwen --version 9", 7)


async def test_commands_that_read_take_a_format(root, run):
    await run.host("fp8")
    await run.step("head", 0)
    await run.has(1, 0, ["fp8"])
    for node, option, name in ("head", "", "bf16"), ("head", "--format bf16", "bf16"), ("fp8", "--format FP8", "fp8"):
        await said(run, node, f"pull --stream qwen {option} --out {(out := root / f'{node}-{len(option)}')}")
        assert read_tree(out) == files(name, 0)
    assert '"stream":"qwen.fp8"' in (await said(run, "head", "versions --stream qwen --format fp8 --json")).replace(
        " ", ""
    )
    assert "name one of bf16, fp8" in await said(run, "head", "versions --stream qwen --format fp4", 3)
    assert "has qwen only as fp8" in await said(run, "fp8", "versions --stream qwen", 3)
    for node, option, expected in ("head", "", {STREAM, FP8}), ("head", "--format fp8", {FP8}), ("fp8", "", {FP8}):
        slots = json.loads((await run.command(node, *f"verify --stream qwen --json {option}".split())).stdout)["slots"]
        assert {name for each in slots for name in (STREAM, FP8) if f"/{name}/" in each["path"]} == expected


async def test_pull_waits_for_the_first_version_of_a_format(root, run):
    await run.host("fp8")
    line = f"pull --stream qwen --out {root / 'out'} --format"
    assert "no version" in await said(run, "fp8", f"{line} fp8 --wait 1s", 10)
    pulling = asyncio.create_task(said(run, "fp8", f"{line} fp8 --wait 1m"))
    for own in new_step(*BOTH).values():
        await asyncio.sleep(3)
        await run.put("head", 0, own)
    await pulling
    assert read_tree(root / "out") == files("fp8", 0)
    assert "name one of bf16, fp8" in await said(run, "fp8", f"{line} fp4 --wait 1m", 3)


async def test_a_rollback_prints_each_format_that_moved(run):
    await run.step("head", 0, (*BOTH, "int4"))
    await run.step("head", 1)
    for version, stream in (3, STREAM), (4, FP8):
        text = await said(run, "head", f"rollback --stream {stream} --to 1")
        assert all(f"published qwen version {version} in {name} with the files of version 1" in text for name in BOTH)
        assert "int4" not in text


async def test_the_first_format_is_not_found_under_a_name_of_its_own(root, run):
    await run.step("head", 0)
    lines = f"pull --out {root / 'out'}", "pin --version 1", "unpin --version 1", "rollback --to 1", "fleet", "wait"
    for line in (*(f"{each} --stream" for each in lines), "versions --stream", "stream delete --yes"):
        assert "bf16 is the first format of qwen" in await said(run, "head", f"{line} qwen.bf16", 7)


async def test_pull_warns_of_a_dropped_format(root, run):
    await run.step("head", 0, (*BOTH, "int4"))
    await run.step("head", 1, ["fp8"])
    options = {"": True, "--format int4": True, "--format fp8": False, "--version 1": False}
    for option, warns in options.items():
        text = await said(run, "head", f"pull --stream qwen {option} --out {root / str(len(option))}")
        assert ("dropped this format after version 1; version 2 is only in fp8" in text) == warns


async def test_a_barrier_does_not_wait_for_a_deleted_format(run):
    await run.host("bf16")
    await run.step("head", 0)
    await run.has(1, 0, ["bf16"])
    await said(run, "head", "stream delete qwen.fp8 --yes")
    await said(run, "head", "wait --stream qwen --until committed --timeout 20s")


async def test_a_format_can_be_freed_or_deleted_alone_and_a_stream_takes_its_formats_with_it(root):
    async with Run(root, streams={"follow": ["*"]}) as run:
        await run.host("host", "qwen*")
        await run.put("head", 0, None, stream_of("big"))
        await run.step("head", 0, (*BOTH, "int4"))
        await run.step("head", 1, ["fp8"])
        listed = await said(run, "head", "stream list")
        assert "qwen 1 followed yes bf16 (dropped) qwen.big 1 followed yes - qwen.fp8 2 followed yes fp8 " in listed

        await run.nodes["host"].committed(FP8, 2)
        await run.configure("host", streams={"follow": [FP8]})
        freed = await said(run, "host", "stream free qwen --yes --force")
        assert "freed stream qwen, qwen.int4 on this node, which still follows qwen.fp8" in freed

        assert "only format of qwen that has version 2" in await said(run, "head", "stream delete qwen.fp8 --yes", 8)
        await said(run, "head", "stream delete qwen.int4 --yes")
        assert run.followed("head") == [STREAM, stream_of("big"), FP8]
        assert "and its formats qwen.fp8" in await said(run, "head", "stream delete qwen --yes")
        assert run.followed("head") == [stream_of("big")]
        await until(lambda: not run.nodes["host"].node.replicas and list(run.head.node.replicas) == ["qwen.big"])
        await until(lambda: len(run.head.node.service.lifecycle._freed) == 3)
        assert (await run.step("head", 0))[0].version == 3, "the numbers continue, as in an ordinary stream"
