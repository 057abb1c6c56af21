"""A head that takes over a stream takes over all its formats, and uses no number for a second step."""

import pytest
from daemon.node.formats.runs import BOTH, FP8, Run, new_step
from daemon.single import STREAM
from support.timing import until

from patchswarm.daemon.ipc.errors import LocalError, NotPublisherError
from patchswarm.daemon.node.pki import offline_ca

pytestmark = [pytest.mark.virtual_clock, pytest.mark.extended]


async def test_a_backup_from_before_the_formats_goes_on_with_both_and_with_the_order_of_the_jobs(run):
    for name in BOTH:
        await run.host(name)
    await run.trainer("old", "job 1")
    await run.trainer("new", "job 2")
    await run.step("old", 0, ["bf16"])
    file = await run.backup()
    await run.step("old", 1)
    await run.has(2, 1)
    await run.hand_off("old")
    await run.step("new", 2, ["fp8"])  # only a further format shows the latest number and job
    await run.has(3, 2, ["fp8"])

    await run.restore(file)
    await until(lambda: not run.head.driver.view.unconfirmed())
    with pytest.raises(NotPublisherError, match="job 1 is superseded"):
        await run.put("old", 3, new_step(*BOTH)["bf16"])
    results = await run.step("new", 3)
    await run.has(4, 3)
    assert all(each.patch_bytes < each.full_bytes / 10 for each in results)


@pytest.mark.parametrize("fence", [True, False])
async def test_a_head_learns_all_formats_from_the_mirror_alone(root, fence):
    pytest.importorskip("obstore")
    (root / "mirror").mkdir()
    async with Run(root, mirror={"url": f"file://{root}/mirror", "fence": fence}) as run:
        file = await run.backup()
        await run.step("head", 0)
        await run.step("head", 1, ["fp8"])
        view = run.head.driver.view
        await until(
            lambda: all(patch.attempt in view.mirrored(patch.stream) for patch in view.records.transitions.values())
        )
        await run.restore(file)
        await until(lambda: not run.head.driver.view.unconfirmed())
        assert (await run.step("head", 2))[0].version == 3
        for name in BOTH:
            await run.host(name)
        await run.has(3, 2)


@pytest.mark.parametrize(("heir", "named"), [("bf16", STREAM), ("fp8", STREAM), ("fp8", FP8)])
async def test_a_host_of_one_format_adopts_all(root, run, heir, named):
    offline_ca.create(root / "ca", run.head.identity.ca_key, run.head.identity.ca_certificate)
    for name in BOTH:
        await run.host(name)
    await run.step("head", 0)
    await run.has(1, 0)
    await run.step("head", 1, ["bf16"])
    await run.has(2, 1, ["bf16"])
    await until(lambda: run.nodes["fp8"].driver.view.records.head_header(STREAM).version == 2)
    await run.nodes[heir].driver.persist()
    await run.stop("head")
    await run.configure(heir, streams={"follow": [STREAM]})
    await run.stop(heir)
    adopted = await run.command(heir, "publisher", "adopt", named, "--ca-dir", str(root / "ca"))
    assert "all formats of qwen (bf16, fp8)" in adopted.output
    await run.start(heir)
    assert [each.epoch for each in await run.step(heir, 2)] == [2, 2]
    await run.has(3, 2)


async def test_a_new_key_and_an_offline_ca_keep_the_numbers(root, run):
    for name in BOTH:
        await run.host(name)
    await run.step("head", 0)
    await run.step("head", 1, ["fp8"])
    offline_ca.create(root / "ca", run.head.identity.ca_key, run.head.identity.ca_certificate)
    await run.stop("head")
    (run.homes["head"].keys / "ca.key").unlink()

    async def change(*words):
        result = await run.command("head", "publisher", *words, "--ca-dir", str(root / "ca"))
        assert (result.exit_code, "warning" in result.output) == (0, False)
        await run.start("head")

    await change("rotate")
    assert [each.epoch for each in await run.step("head", 2)] == [2, 2]
    await run.has(3, 2)
    with pytest.raises(LocalError, match=r"publisher adopt qwen\.int4 --ca-dir"):
        await run.put("head", 3, new_step(*BOTH, "int4")["int4"])
    await run.stop("head")
    await change("adopt", "qwen.int4")
    assert [each.epoch for each in await run.step("head", 3, (*BOTH, "int4"))] == [2, 2, 1]
    await run.has(4, 3)
