"""Finished folders are published once each, oldest first, whatever ends or fails on the way."""

import asyncio
import json
import os
import re
import shutil
import zipfile

import pytest
from support.checkpoints import files_of, model, stepped, write
from support.daemons.local_service import STREAM
from support.timing import MS, PATIENCE_S
from support.trainers.slime_fleet import Trainer

from patchswarm.daemon.client.aio_client import AsyncClient
from patchswarm.daemon.errors import BadInputError, HomeError, InUseError
from patchswarm.daemon.ipc.errors import BadSourceError, NotPublisherError, PublishBusyError, UnavailableError
from patchswarm.daemon.trainer.watch.checkpoint_folders import look
from patchswarm.daemon.trainer.watch.watcher import Options, Watcher
from patchswarm.daemon.trainer.watch.watcher_state import Intent, open_record


class Watch:
    """A watcher over a trainer's directory, driven look by look at times that the test says."""

    def __init__(self, head, root):
        self.head = head
        self.root = root
        self.directory = root / "out"
        self.directory.mkdir()
        self.said = []
        self.events = []
        self.now = 0.0
        self.made = 0

    def hear(self, event):
        self.events.append(event)
        self.said.append(event.text)

    def checkpoint(self, name, *, marked=True, time=None, **options):
        """A folder as a trainer makes it; each is a second younger than the one before."""
        folder = write(self.directory / name, model(seed=len(name) + self.made, layers=1, width=16), **options)
        if marked:
            (folder / "STABLE").touch()
        self.made += 1
        for path in (each for each in folder.rglob("*") if each.is_file()):
            os.utime(path, (1e9 + self.made, time or 1e9 + self.made))
        return folder

    async def run(self, looks=None, **options):
        """One life of a watcher: as many looks, or until there is nothing to do."""
        settings = Options(directory=self.directory, stream=STREAM, staging=self.root / "staging", **options)
        with open_record(self.root / "state", STREAM, self.directory) as record:
            async with AsyncClient(self.head.socket) as client:
                watcher = Watcher(settings, client, self.head.client, record, self.hear, lambda: self.now)
                did = True
                while did if looks is None else looks:
                    did = await watcher.step()
                    looks = None if looks is None else looks - 1


@pytest.fixture
def watch(head, tmp_path):
    return Watch(head, tmp_path)


async def test_marked_folders_are_published_oldest_first(watch, head):
    for number in (9, 10, 2):
        watch.checkpoint(f"step_{number}")
    await watch.run()
    assert head.labels() == ["step_9", "step_10", "step_2"], "in the order in which they were finished"
    assert files_of(head.path()) == {
        name: digest for name, digest in files_of(watch.directory / "step_2").items() if name != "STABLE"
    }
    assert [line.split(":")[0] for line in watch.said] == [
        "published step_9 as version 1",
        "published step_10 as version 2",
        "published step_2 as version 3",
    ]
    assert [(each.event, each.folder, each.version) for each in watch.events] == [
        ("published", "step_9", 1),
        ("published", "step_10", 2),
        ("published", "step_2", 3),
    ]
    assert all(0 < each.patch_bytes <= each.full_bytes for each in watch.events), "what a program is told besides"


async def test_a_restart_publishes_nothing_twice(watch, head):
    watch.checkpoint("step_1")
    await watch.run()
    watch.checkpoint("step_2")
    await watch.run()
    await watch.run()
    assert head.labels() == ["step_1", "step_2"]


async def test_a_folder_made_anew_is_published_anew(watch, head):
    """The trainer went back: its step is an old one, the version is a new one."""
    watch.checkpoint("step_1")
    await watch.run()
    shutil.rmtree(watch.directory / "step_1")
    watch.checkpoint("step_1")
    await watch.run()
    assert head.labels() == ["step_1", "step_1"]


async def test_without_a_marker_a_folder_must_have_settled(watch, head):
    folder = watch.checkpoint("step_1", marked=False)
    with open_record(watch.root / "state", STREAM, watch.directory) as record:
        async with AsyncClient(head.socket) as client:
            options = Options(directory=watch.directory, stream=STREAM, settle_s=10, staging=watch.root / "staging")
            looking = Watcher(options, client, head.client, record, watch.said.append, lambda: watch.now)
            assert not await looking.step()
            watch.now = 9.0
            assert not await looking.step()
            (folder / "late.json").write_text("{}")
            watch.now = 18.0
            assert not await looking.step()
            watch.now = 28.0
            assert await looking.step()
    assert "late.json" in head.files()


async def test_a_torn_folder_is_waited_for_and_said_once(watch, head):
    folder = watch.checkpoint("step_1", shards=2)
    shard = folder / "model-00002-of-00002.safetensors"
    data = shard.read_bytes()
    shard.unlink()
    await watch.run(looks=3)
    assert head.labels() == []
    (said,) = watch.said
    assert re.match(r"waiting for step_1: missing model-00002-of-00002\.safetensors", said)
    shard.write_bytes(data)
    await watch.run()
    assert head.labels() == ["step_1"]


async def test_the_newest_only_skips_the_others_and_says_so(watch, head):
    for number in (1, 2, 3):
        watch.checkpoint(f"step_{number}")
    await watch.run(newest_only=True)
    assert head.labels() == ["step_3"]
    assert re.match("skipped step_1: .*step_3.*ready", watch.said[0])
    assert re.match("skipped step_2: .*step_3.*ready", watch.said[1])
    watch.checkpoint("step_4")
    await watch.run(newest_only=True)
    await watch.run()
    assert head.labels() == ["step_3", "step_4"], "skipped is skipped, also after a restart"


async def test_a_refused_folder_does_not_hold_up_the_next(watch, head):
    watch.checkpoint("step_1")
    watch.checkpoint("step_2")
    head.failure = BadSourceError("step_1 cannot be published: a name with a colon", remedy="rename it")
    await watch.run()
    assert head.labels() == ["step_2"]
    assert re.match(r"refused step_1: .*a colon; rename it", watch.said[0])
    await watch.run()
    assert head.labels() == ["step_2"], "it is not tried again until it changes"
    (watch.directory / "step_1" / "STABLE").write_text("again")
    await watch.run()
    assert head.labels() == ["step_2", "step_1"]


@pytest.mark.extended
@pytest.mark.parametrize("failure", [PublishBusyError("another is under way"), UnavailableError("starting")])
async def test_what_will_pass_is_tried_again(watch, head, failure):
    watch.checkpoint("step_1")
    head.failure = failure
    await watch.run(looks=1)
    assert watch.said == [f"{failure}; trying again"]
    await watch.run()
    assert head.labels() == ["step_1"]


async def test_a_node_that_may_not_publish_ends_the_watch(watch, head):
    watch.checkpoint("step_1")
    head.failure = NotPublisherError("publish on the head")
    with pytest.raises(NotPublisherError):
        await watch.run()


async def test_a_publish_whose_end_was_not_seen_is_not_made_again(watch, head):
    """Killed after the daemon had published, before it was written down."""
    watch.checkpoint("step_1")
    await watch.run()
    folder = watch.checkpoint("step_2")
    with open_record(watch.root / "state", STREAM, watch.directory) as record:
        sight = look(watch.directory, "*", "STABLE")[1]
        record.begin(Intent(name="step_2", stamp=sight.stamp, label="step_2", after=(1, 1)))
    head.client.publish(folder, stream=STREAM, label="step_2")
    await watch.run()
    assert head.labels() == ["step_1", "step_2"]
    assert re.search(r"^step_2 .*published before.*version 2", watch.said[-1])


async def test_a_publish_that_came_to_nothing_is_made_again(watch, head):
    watch.checkpoint("step_1")
    with open_record(watch.root / "state", STREAM, watch.directory) as record:
        (sight,) = look(watch.directory, "*", "STABLE")
        record.begin(Intent(name="step_1", stamp=sight.stamp, label="step_1", after=(0, 0)))
    await watch.run()
    assert head.labels() == ["step_1"]


async def test_an_older_version_with_the_same_label_is_not_taken_for_it(watch, head, tmp_path):
    head.client.publish(write(tmp_path / "other", model(layers=1, width=16)), stream=STREAM, label="step_1")
    watch.checkpoint("step_1")
    head.failure = UnavailableError("starting")
    await watch.run(looks=1)
    await watch.run()
    assert head.labels() == ["step_1", "step_1"]


async def test_labels_are_made_from_names(watch, head):
    watch.checkpoint("global_step12_hf")
    await watch.run(label="step {step} ({name})")
    assert head.labels() == ["step 12 (global_step12_hf)"]
    for template in ("{nmae}", "{0}", "{", "{name.x}"):
        with pytest.raises(BadInputError, match=r"only \{name\} and \{step\}"):
            await watch.run(label=template)


async def test_folders_that_the_trainer_removes_are_eventually_forgotten(watch, head, monkeypatch):
    monkeypatch.setattr("patchswarm.daemon.trainer.watch.watcher_state._GONE_KEPT", 1)
    folders = [watch.checkpoint(f"step_{number}") for number in (1, 2)]
    await watch.run()
    for folder in folders:
        shutil.rmtree(folder)
    await watch.run()
    (state,) = (watch.root / "state").glob("*.json")
    assert "step_1" not in state.read_text()


async def test_what_only_the_trainer_reads_is_left_out(watch, head):
    watch.checkpoint("checkpoint-5", side={"optimizer.pt": b"x", "global_step5/zero.pt": b"y", "tokenizer.json": b"{}"})
    await watch.run()
    assert head.files() == ["config.json", "model.safetensors", "tokenizer.json"]
    assert not any(path.name != ".lock" for path in (watch.root / "staging").iterdir())


async def test_slimes_deltas_are_applied_in_order(watch, head, tmp_path, random):
    tensors = model(layers=1, width=32)
    base = write(tmp_path / "base", tensors)
    head.client.publish(base, stream=STREAM, label="weight_v000000")
    trainer = Trainer(watch.directory, {name: each.data.tobytes() for name, each in tensors.items()})
    for number in (1, 2, 3):
        tensors = stepped(tensors, random)
        trainer.publish({name: each.data.tobytes() for name, each in tensors.items()})
        write(tmp_path / f"truth-{number}", tensors)
    await watch.run(newest_only=True)  # deltas build on one another: none may be skipped
    assert head.labels() == [f"weight_v{number:06}" for number in range(4)]
    assert files_of(head.path()) == files_of(tmp_path / "truth-3")


async def test_a_delta_without_its_base_is_refused_with_the_reason(watch, head, random):
    tensors = {"a": bytes(8)}
    Trainer(watch.directory, tensors).publish({"a": bytes(7) + b"x"})
    await watch.run()
    assert head.labels() == []
    assert "refused weight_v000001" in watch.said[0]
    assert "--label weight_v000000" in watch.said[0]


async def test_a_directory_that_cannot_be_read_is_looked_at_again(watch, head):
    watch.directory.rename(watch.root / "away")
    await watch.run(looks=2)
    (said,) = watch.said
    assert f"{watch.directory}: No such file" in said


async def test_two_watchers_of_one_directory_are_one_too_many(watch):
    with open_record(watch.root / "state", STREAM, watch.directory), pytest.raises(InUseError, match="watched for"):
        await watch.run()


@pytest.mark.parametrize(("text", "says"), [("{", "cannot be read"), ('{"format":9,"stream":"","directory":""}', "9")])
async def test_a_damaged_record_is_named(watch, text, says):
    watch.checkpoint("step_1")
    await watch.run()
    (state,) = (watch.root / "state").glob("*.json")
    state.write_text(text)
    with pytest.raises(HomeError, match=says):
        await watch.run()


async def test_a_watch_that_is_told_to_end_gives_up_what_it_publishes(watch, head):
    watch.checkpoint("step_1")
    begun, gave_up = asyncio.Event(), asyncio.Event()
    loop = asyncio.get_running_loop()

    async def slow(_request, _progress):
        loop.call_soon_threadsafe(begun.set)
        try:
            await asyncio.Event().wait()
        finally:
            loop.call_soon_threadsafe(gave_up.set)

    publishing, head.api.service.publishing = head.api.service.publishing, slow
    running = asyncio.create_task(watch.run())
    await asyncio.wait_for(begun.wait(), PATIENCE_S)
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running
    await asyncio.wait_for(gave_up.wait(), PATIENCE_S)
    head.api.service.publishing = publishing
    await watch.run()
    assert head.labels() == ["step_1"]


async def test_it_looks_again_until_it_is_told_to_stop(watch, head):
    settings = Options(directory=watch.directory, stream=STREAM, poll_s=10 * MS, staging=watch.root / "staging")
    stop = asyncio.Event()
    with open_record(watch.root / "state", STREAM, watch.directory) as record:
        async with AsyncClient(head.socket) as client:
            watcher = Watcher(settings, client, head.client, record, watch.said.append)
            running = asyncio.create_task(watcher.run(stop))
            watch.checkpoint("step_1")
            assert await client.find(STREAM, "step_1", PATIENCE_S) is not None
            watch.checkpoint("step_2")
            assert await client.find(STREAM, "step_2", PATIENCE_S) is not None
            stop.set()
            await asyncio.wait_for(running, PATIENCE_S)


HOUSEKEEPING = {
    "pruned": lambda folder: (folder / "optimizer.pt").unlink(),
    "half deleted": lambda folder: (folder / "config.json").unlink(),
    "evaluated": lambda folder: (folder / "eval_results.json").write_text("{}"),
    "converted": lambda folder: (folder / "model.gguf").write_text("x"),
    "touched": lambda folder: [path.touch() for path in folder.iterdir()],
    "renamed": lambda folder: folder.rename(folder.with_name("the_best")),
    "linked": lambda folder: folder.with_name("the_best").symlink_to(folder),
    "copied": lambda folder: shutil.copytree(folder, folder.with_name("the_best")),
    "copied with new times": lambda folder: shutil.copytree(
        folder, folder.with_name("best"), copy_function=shutil.copy
    ),
}


@pytest.mark.parametrize(
    ("name", "change"),
    [*(("step_1", each) for each in HOUSEKEEPING), *(("step_3", each) for each in ("pruned", "evaluated", "linked"))],
)
async def test_housekeeping_publishes_nothing(watch, head, name, change):
    for number in (1, 2, 3):
        watch.checkpoint(f"step_{number}", marked=False, side={"optimizer.pt": b"x"})
    await watch.run(settle_s=0)
    HOUSEKEEPING[change](watch.directory / name)
    await watch.run(settle_s=0)
    assert head.labels() == ["step_1", "step_2", "step_3"]


async def test_a_folder_that_was_briefly_absent_or_is_restored_does_not_roll_the_fleet_back(watch, head):
    old = watch.checkpoint("step_2")
    watch.checkpoint("step_3")
    await watch.run()
    away = old.rename(watch.root / "away")
    await watch.run()
    away.rename(old)
    watch.checkpoint("step_1", time=5)
    await watch.run()
    assert head.labels() == ["step_2", "step_3"]
    assert re.search(r"^skipped step_1: .*step_3.*already published", watch.said[-1])
    (old / "model.safetensors").touch()
    await watch.run(settle_s=0)
    assert re.search(r"^skipped step_2: .*not changed", watch.said[-1])


async def test_a_later_step_with_old_weights_is_published(watch, head):
    old = watch.checkpoint("step_1")
    watch.checkpoint("step_2")
    await watch.run()
    shutil.copytree(old, watch.directory / "step_3", copy_function=shutil.copy)
    await watch.run()
    assert head.labels() == ["step_1", "step_2", "step_3"]


async def test_a_broken_link_is_named_and_can_be_excluded(watch, head):
    (watch.checkpoint("step_1") / "log").symlink_to(watch.root / "nowhere")
    await watch.run()
    assert re.search(rf"^waiting for step_1: .*{watch.directory}/step_1/log: No such file", watch.said[0])
    await watch.run(exclude=("log",))
    assert head.labels() == ["step_1"]


async def test_the_state_of_the_first_release_is_honoured(watch, head):
    for number in (1, 2):
        watch.checkpoint(f"step_{number}", side={"optimizer.pt": b"x"})
    await watch.run()
    (path,) = (watch.root / "state").glob("*.json")
    state = json.loads(path.read_text())
    del state["latest"]
    state["done"] = {name: {"stamp": each["stamp"], "outcome": "published"} for name, each in state["done"].items()}
    path.write_text(json.dumps(state))
    (watch.directory / "step_1" / "optimizer.pt").unlink()
    await watch.run()
    assert head.labels() == ["step_1", "step_2"]


async def test_a_writer_that_pauses_is_waited_for(watch, head):
    source = watch.checkpoint("../source", marked=False, shards=2)
    (folder := watch.directory / "step_1").mkdir()
    for name, says in {
        "config.json": "no weight file",
        "model-00001-of-00002.safetensors": "missing model-00002-of-00002.safetensors",
        "model-00002-of-00002.safetensors": "no index yet",
        "model.safetensors.index.json": "published",
    }.items():
        assert head.labels() == []
        shutil.copy(source / name, folder)
        await watch.run(settle_s=0)
        assert says in watch.said[-1]
    (folder / "tokenizer.json").write_text("{}")
    await watch.run(settle_s=0)
    assert files_of(head.path()) == files_of(folder)


async def test_a_resumed_run_that_saves_over_a_folder_never_publishes_a_mix(watch, head):
    folder = watch.checkpoint("step_1", shards=2)
    watch.checkpoint("step_2", shards=2)
    await watch.run()
    again = watch.checkpoint("../again", marked=False, shards=2)
    shutil.copy(again / "model-00001-of-00002.safetensors", folder)
    await watch.run(settle_s=0)
    assert re.search(r"^waiting for step_1: model-00002-of-00002\.safetensors .*previous save", watch.said[-1])
    shutil.copy(again / "model-00002-of-00002.safetensors", folder)
    await watch.run(settle_s=0)
    assert files_of(head.path(3)) == files_of(again)


async def test_a_pytorch_checkpoint_is_published_once_its_archive_is_closed(watch, head):
    (watch.directory / "step_1").mkdir()
    with zipfile.ZipFile(watch.directory / "step_1" / "pytorch_model.bin", "w") as archive:
        archive.writestr("archive/data/0", bytes(100_000))
        await watch.run(settle_s=0)
        (said,) = watch.said
        assert re.match(r"waiting for step_1: pytorch_model\.bin .*truncated", said)
    await watch.run(settle_s=0)
    assert head.files() == ["pytorch_model.bin"]


async def test_prime_rls_handshake(watch, head):
    (folder := watch.directory / "step_1").mkdir()
    (folder / ".sender_ready").touch()
    for acknowledge in (False, True):
        await watch.run(acknowledge=acknowledge)
        assert (folder / ".receiver_ready").exists() is acknowledge
    shutil.copytree(watch.checkpoint("../step", marked=False, side={".started": b""}), folder, dirs_exist_ok=True)
    await watch.run(settle_s=0)
    assert head.labels() == []
    (folder / ".finished").touch()
    await watch.run()
    assert head.files() == ["config.json", "model.safetensors"]


@pytest.mark.parametrize("marked", [True, False])
async def test_a_folder_that_is_completed_after_later_ones_were_published_is_skipped(watch, head, marked):
    shard = watch.checkpoint("step_2", shards=2, marked=marked) / "model-00002-of-00002.safetensors"
    data = shard.read_bytes()
    shard.unlink()
    for name in ("step_10", "step_11"):
        watch.checkpoint(name)
        await watch.run()
    shard.write_bytes(data)
    await watch.run(settle_s=0)
    assert head.labels() == ["step_10", "step_11"]
    assert re.search(r"^skipped step_2: .*step_11.*finished", watch.said[-1])
    shutil.rmtree(shard.parent)
    watch.checkpoint("step_2")
    await watch.run()
    assert head.labels()[-1] == "step_2", "a resumed run may still write it again"


async def test_a_pattern_that_matches_no_folder_is_pointed_out_once(watch):
    for name in ("step_1", "step_2"):
        watch.checkpoint(name)
    await watch.run(looks=2, match="step-*")
    (said,) = watch.said
    assert re.match(rf"--match 'step-\*'.* 2 folders.*{watch.directory}.*step_1", said)


def test_publishing_the_parent_of_checkpoints_warns(watch, head):
    folders = [watch.checkpoint(name) for name in ("step_1", "step_2")]
    assert "subfolders (step_1, step_2)" in head.client.publish(watch.directory, stream=STREAM).warnings[0]
    assert head.client.publish(folders[0], stream=STREAM).warnings == []


async def test_a_prime_rl_broadcast_gets_the_bases_side_files_and_is_published_once(watch, head, tmp_path):
    base = write(tmp_path / "base", model(seed=0, layers=1, width=16), shards=2, side={"tokenizer.json": b"{}"})
    folder = watch.checkpoint("step_1")
    (folder / "config.json").unlink()
    await watch.run(side_files=base)
    (folder / "NCCL_READY").touch()  # the orchestrator writes it whatever the transport is
    await watch.run(side_files=base, settle_s=0)
    assert head.labels() == ["step_1"]
    assert head.files() == ["config.json", "model.safetensors", "tokenizer.json"]
