"""A watcher whose state does not match its stream neither replays old steps nor withholds new ones."""

import asyncio
import json
import os
import shutil
import subprocess
import tarfile

import numpy as np
import pytest
from support import checkpoints
from support.daemons.homes import STREAM
from support.released import FIRST, SECOND, released_command
from support.streams import model, read_tree
from support.trainers.slime_fleet import Trainer


async def watched(cluster, *steps, ahead=0, **options):
    for step in steps:
        cluster.save(f"step_{step}", model(1, step + ahead))
    return [(each.event, each.folder) for each in await cluster.watch(**options) if each.event != "waiting"]


async def backup_by(release, cluster):
    home, file = cluster.head.home_for_releases(), cluster.root / "old.tar.gz"
    if release == FIRST:  # its manual said to archive these by hand
        with tarfile.open(file, "w:gz") as archive:
            for name in ("format", "config.toml", "keys", "catalog.signed"):
                archive.add(home / name, name)
    else:
        command = [*await asyncio.to_thread(released_command, release), "backup", file, "--home", home]
        await asyncio.to_thread(subprocess.run, command, check=True)
    return file


async def test_a_backup_holds_the_state_of_a_watcher(cluster, monkeypatch):
    monkeypatch.setattr("patchswarm.daemon.node.publish.restore_guard.STALL_S", 0)  # no peer will send the lost weights
    await watched(cluster, 1, 2, 3)
    await cluster.restore(await cluster.backup())
    await cluster.command("head", "publisher", "confirm")
    assert await watched(cluster, 4) == [("published", "step_4")]
    assert cluster.labels() == ["step_1", "step_2", "step_3", "step_4"]


@pytest.mark.extended
@pytest.mark.parametrize("release", [None, FIRST, SECOND])
async def test_no_step_is_replayed_after_the_restore_of_an_older_backup(cluster, release):
    await cluster.join("host")
    await watched(cluster, 1)
    file = await (backup_by(release, cluster) if release else cluster.backup())
    await watched(cluster, 2, 3)
    await cluster.served("host", 3)
    await cluster.restore(file)
    await watched(cluster, 4)
    assert cluster.labels() == ["step_1", "step_2", "step_3", "step_4"]
    assert await cluster.served("host", 4) == model(1, 4)


@pytest.mark.extended
@pytest.mark.parametrize("label", ["{name}", "one run"])
async def test_lost_state_replays_nothing_and_undoes_no_rollback(cluster, label):
    await watched(cluster, 1, 2, 3, label=label)
    await asyncio.to_thread(cluster.client().rollback, STREAM, 1)
    shutil.rmtree(cluster.homes["head"].root / "watch")
    await watched(cluster, label=label)
    assert len(cluster.labels()) == 4
    assert await watched(cluster, 4, label=label) == [("published", "step_4")]


@pytest.mark.extended
async def test_slime_deltas_go_on_where_the_stream_is_after_a_restore(cluster, root):
    tensors, random = checkpoints.model(layers=1, width=32), np.random.default_rng(0)
    trainer = Trainer(cluster.output, {name: each.data.tobytes() for name, each in tensors.items()})
    await cluster.join("host")
    await cluster.publish(read_tree(checkpoints.write(root / "base", tensors)), label="weight_v000000")
    file = await cluster.backup()
    for step in (1, 2, 3):
        tensors = checkpoints.stepped(tensors, random)
        trainer.publish({name: each.data.tobytes() for name, each in tensors.items()})
        if step == 2:
            await watched(cluster)
            await cluster.served("host", 3)
    await cluster.restore(file)
    events = await watched(cluster)
    await cluster.served("head", 3)
    assert "refused" not in dict(events + await watched(cluster))
    assert cluster.labels() == [f"weight_v{step:06}" for step in range(4)]
    assert await cluster.served("host", 4) == read_tree(checkpoints.write(root / "truth", tensors))


async def test_another_run_with_the_same_folder_names_is_published(cluster):
    await watched(cluster, 1, 2, 3)
    cluster.output = cluster.root / "other run"
    assert await watched(cluster, 1, ahead=3) == [("published", "step_1")]
    assert await watched(cluster, 2, 3, ahead=3) == [("published", "step_2"), ("published", "step_3")]
    assert await cluster.served("head", 6) == model(1, 6)


@pytest.mark.extended
@pytest.mark.parametrize("has_epochs", [True, False], ids=["current state", "state of an older release"])
async def test_a_deleted_stream_is_published_again_once(cluster, has_epochs):
    await watched(cluster, 1, 2)
    if not has_epochs:
        (file,) = (cluster.homes["head"].root / "watch").glob("*.json")
        state = json.loads(file.read_text())
        for done in state["done"].values():
            del done["epoch"]
        file.write_text(json.dumps(state))
    assert (await cluster.command("head", "stream", "delete", STREAM, "--yes")).exit_code == 0
    await cluster.freed("head")
    assert await watched(cluster) == [("warning", None), ("published", "step_1"), ("published", "step_2")]
    assert await watched(cluster) == []
    assert await cluster.served("head", 4) == model(1, 2)


async def test_a_folder_whose_name_gives_no_label_is_refused_once_and_stops_nothing(cluster):
    cluster.output = cluster.root / os.fsdecode(b"r\xe9sultats")
    for name in (os.fsdecode(b"caf\xe9"), "x" * 200):
        cluster.save(name, model(1))
    events = await watched(cluster, 1, label="{name}{name}")
    assert sorted(events) == [("published", "step_1"), ("refused", "caf\\xe9"), ("refused", "x" * 200)]
