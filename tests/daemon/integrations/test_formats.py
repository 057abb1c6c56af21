"""Each hook and command publishes its `formats` through a real head, under one number."""

import asyncio
import shutil
import threading
import time
from argparse import Namespace
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
from click.testing import CliRunner
from daemon.single import head_of

from patchswarm import BadInputError, Client, Publisher, TrainerMetrics
from patchswarm.daemon.cli.weights.publish import publish
from patchswarm.daemon.client.aio_client import AsyncClient
from patchswarm.daemon.integrations import openrlhf, skyrl, slime, trl_logging
from patchswarm.daemon.integrations.verl_backend.options import options_of
from patchswarm.daemon.ipc.engine_settings import Declaration
from patchswarm.daemon.ipc.errors import PublishBusyError
from patchswarm.daemon.ipc.job import job_and_attempt
from patchswarm.daemon.trainer import collective
from patchswarm.daemon.trainer.watch.watcher import Options, Watcher
from patchswarm.daemon.trainer.watch.watcher_state import open_record
from patchswarm.integrations.trl import FleetRollout, PatchswarmCallback

STREAMS = "qwen", "qwen.fp8"


@pytest.fixture
async def job(root, monkeypatch):
    """A head, a checkpoint, and its FP8 form."""
    models, transformers = pytest.importorskip("real_engines.models"), pytest.importorskip("transformers")
    base = models.write_model(root / "base")
    served = models.write_block_fp8(base, root / "served", "mlp")

    def dtypes(folder):
        return {
            name: tensor.dtype
            for path in Path(folder).glob("*.safetensors")
            for name, tensor in models.load_file(path).items()
        }

    def published():
        """Return each format's numbers and labels, after checking the dtypes of its latest version."""
        for stream, like in zip(STREAMS, (base, served), strict=True):
            assert dtypes(client.wait(stream, client.versions(stream)[0].version).path) == dtypes(like)
        return [[(each.version, each.label) for each in reversed(client.versions(stream))] for stream in STREAMS]

    async with head_of(root) as head:
        client = Client(head.config.local.socket)
        monkeypatch.setenv("PATCHSWARM_SOCKET", str(client.socket))
        yield SimpleNamespace(
            base=base,
            client=client,
            formats=f"bf16,fp8={served}",
            model=partial(transformers.AutoModelForCausalLM.from_pretrained, base),
            published=partial(asyncio.to_thread, published),
        )


@pytest.mark.extended
@pytest.mark.parametrize("options", [{"every_steps": 1}, {"every_steps": 1, "blocking": False}, {}], ids=str)
async def test_trls_callback(job, root, options):
    callback, model = PatchswarmCallback("qwen", dtype="auto", formats=job.formats, **options), job.model()
    args, state = SimpleNamespace(output_dir=root), SimpleNamespace(global_step=0, is_world_process_zero=True)
    shutil.copytree(job.base, root / "checkpoint-1")
    for event in ("train_begin", "step_end", "save", "train_end"):
        await asyncio.to_thread(getattr(callback, f"on_{event}"), args, state, None, model=model)
        state.global_step = 1
    assert await job.published() == [[(1, "step 0"), (2, "step 1")]] * 2
    assert callback.version == 2


@pytest.mark.extended
@pytest.mark.parametrize("has_publisher", [False, True])
async def test_skyrls_worker(job, has_publisher):
    worker = skyrl.PublishingWorker()
    worker.cfg = SimpleNamespace(strategy="fsdp", policy=SimpleNamespace(model=SimpleNamespace(path=str(job.base))))
    worker.model = SimpleNamespace(model=job.model())
    stream = Publisher("qwen", formats=job.formats) if has_publisher else "qwen"
    numbers, _ = await asyncio.to_thread(worker.publish_to_fleet, stream, {"formats": job.formats}, Declaration(), 4)
    assert (list(numbers), await job.published()) == ([1], [[(1, "step 4")]] * 2)


@pytest.mark.extended
async def test_openrlhfs_saves_and_its_updates_under_zero_3(job):
    strategy = SimpleNamespace(save_model=lambda *_: None, is_rank_0=lambda: True, setup_distributed=None)
    openrlhf.publish_saves(strategy, "qwen", formats=job.formats)
    await asyncio.to_thread(strategy.save_model, None, None, job.base)
    setup = openrlhf.PublishingSetup(strategy, Publisher("qwen", side_files=job.base, formats=job.formats), "auto")
    await asyncio.to_thread(setup._publish, job.model().named_parameters(), "update 1")
    assert await job.published() == [[(1, "base"), (2, "update 1")]] * 2


@pytest.mark.extended
async def test_slimes_shards_but_not_its_deltas(job, root, monkeypatch):
    made, args = [], Namespace(patchswarm_stream="qwen", hf_checkpoint=job.base)
    monkeypatch.setenv("PATCHSWARM_FORMATS", job.formats)
    monkeypatch.setattr(slime, "install", lambda _framework, _args, publish: made.append(publish))
    slime.publish_from_shards(args)
    await asyncio.to_thread(made[0], dict(job.model().named_parameters()), 1)
    assert await job.published() == [[(1, "weight_v000001")]] * 2
    (root / "deltas").mkdir()
    with pytest.raises(BadInputError, match="publish_from_shards"):
        await asyncio.to_thread(slime.publish_weights, args, root / "deltas", [])


@pytest.mark.extended
async def test_the_command(job):
    def run(*flags):
        line = str(job.base), "--stream", "qwen", "--socket", str(job.client.socket), "--formats", job.formats
        return asyncio.to_thread(CliRunner().invoke, publish, [*line, *flags])

    assert (
        "published qwen version 1 (a) in fp8"
        in (await run("--label", "a", "--engine-settings", "dtype=bfloat16")).stdout
    )
    assert "2" in (await run("--quiet")).stdout.splitlines()  # the head logs there too
    assert await job.published() == [[(1, "a"), (2, "")]] * 2
    assert Declaration.decode((await asyncio.to_thread(job.client.versions, "qwen.fp8"))[0].engine_settings).binding
    assert "--version cannot be used with --formats" in (await run("--version", "0")).stderr


@pytest.mark.extended
async def test_the_command_names_no_job_that_would_supersede_a_trainer(job, monkeypatch):
    send, jobs = Client.publish, []
    monkeypatch.setattr(Client, "publish", lambda *args, **more: jobs.append(job_and_attempt()) or send(*args, **more))
    line = [str(job.base), "--stream", "qwen", "--socket", str(job.client.socket), "--formats", job.formats]
    await asyncio.to_thread(CliRunner().invoke, publish, line)
    await asyncio.to_thread(Publisher("qwen", formats=job.formats).publish, job.base)
    assert [bool(each) for each in jobs] == [False, False, True, True]


@pytest.mark.extended
async def test_a_stopped_watch_abandons_its_publish(job, root, monkeypatch):
    out, send, sent, sending = root / "out", Client.publish, [], threading.Event()

    def encode_for_long(client, path, *, stream, progress, **more):
        sending.set()
        for _ in range(200 if progress else 0):
            progress(None)
            time.sleep(0.01)
        sent.append(stream)
        return send(client, path, stream=stream, **more)

    monkeypatch.setattr(Client, "publish", encode_for_long)
    (shutil.copytree(job.base, out / "step_1") / "STABLE").touch()
    options = Options(directory=out, stream="qwen", formats=job.formats, poll_s=0.01)
    with open_record(root / "state", "qwen", out) as record:
        async with AsyncClient(job.client.socket) as client:
            watching = asyncio.ensure_future(Watcher(options, client, job.client, record, print).run(asyncio.Event()))
            assert await asyncio.to_thread(sending.wait, 30)
            watching.cancel()
            await asyncio.wait([watching])
    assert (watching.cancelled(), sent) == (True, [])


def test_trl_waits_for_no_rank_of_0_5_0(monkeypatch):
    monkeypatch.setattr(collective, "world_size", lambda: 2)
    monkeypatch.setattr(collective, "_pulse", lambda: SimpleNamespace(link=SimpleNamespace(knows_beats=False)))
    publisher, own = SimpleNamespace(_metrics=TrainerMetrics()), TrainerMetrics()
    own.add_formats(["fp8"])
    trl_logging.merge_ranks(publisher, own)
    assert publisher._metrics.collect()["patchswarm/format/fp8/samples"] == 1


@pytest.mark.extended
async def test_watch_repeats_a_folder_that_one_format_lacks_and_no_other(job, root, monkeypatch):
    out, send, said = root / "out", Client.publish, []
    options = Options(directory=out, stream="qwen", formats=job.formats)

    def fail_in_fp8(client, path, *, stream, **more):
        if stream == "qwen.fp8":
            raise PublishBusyError("busy")
        return send(client, path, stream=stream, **more)

    async def live(state, looks=4):
        with open_record(root / state, "qwen", out) as record:
            async with AsyncClient(job.client.socket) as client:
                watcher = Watcher(options, client, job.client, record, lambda event: said.append(event.text))
                for _ in range(looks):
                    await watcher.step()

    (shutil.copytree(job.base, out / "step_1") / "STABLE").touch()
    await live("state")
    (shutil.copytree(job.base, out / "step_2", copy_function=shutil.copy) / "STABLE").touch()
    with monkeypatch.context() as patch:
        patch.setattr(Client, "publish", fail_in_fp8)
        await live("state", looks=1)
    await live("state")
    await live("lost state")
    assert await job.published() == [[(1, "step_1"), (2, "step_2"), (3, "step_2")], [(1, "step_1"), (3, "step_2")]]
    assert said[-1] == "step_2 was published before, as version 3"


@pytest.mark.parametrize(
    ("start", "text"),
    [
        (lambda: PatchswarmCallback("qwen", formats="bf16", quantize_like="/fp8"), "quantize_like cannot"),
        (lambda: PatchswarmCallback(Publisher("qwen", formats="a"), every_steps=1, fp8_block=8), "fp8_block cannot"),
        (lambda: PatchswarmCallback(Publisher("qwen"), formats="bf16"), "pass formats to the Publisher"),
        (lambda: PatchswarmCallback("qwen", formats="bf16,fp8=128"), "needs every_steps"),
        (lambda: FleetRollout("a:1", PatchswarmCallback("q", formats="bf16,b"), eval_formats="f"), "some of bf16, b"),
        (lambda: options_of({"endpoint": "a:1", "stream": "q", "formats": {"8bit": None}}), "cannot name a format"),
        (lambda: options_of({"endpoint": "a:1", "stream": "q", "formats": "a", "adapter": "b"}), "no formats"),
    ],
)
def test_settings_that_contradict_formats_are_refused_at_the_start(start, text):
    with pytest.raises(BadInputError, match=text):
        start()
