"""What a watcher remembers across a restart, and which folders that keeps from rolling the fleet back."""

from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from patchswarm.daemon.trainer.watch.awaited import most_awaited
from patchswarm.daemon.trainer.watch.checkpoint_folders import FolderState
from patchswarm.daemon.trainer.watch.folder_history import is_rewritten, reason_to_skip, sample, stale_shard
from patchswarm.daemon.trainer.watch.watcher_state import Done, Intent, open_record

SHARDS = "model-00001-of-00002.safetensors", "model-00002-of-00002.safetensors"


def published(epoch=1, version=1, **fields):
    return Done(stamp="stamp", outcome="published", epoch=epoch, version=version, **fields)


def test_an_intent_outlasts_restarts_until_its_own_folder_is_finished(tmp_path):
    intent = Intent(name="b", stamp="stamp", label="b", after=(1, 9))
    with open_record(tmp_path, "s", tmp_path) as state:
        state.finish("a", published(1, 9))
        state.begin(intent)
    with open_record(tmp_path, "s", tmp_path) as state:
        state.finish("c", Done(stamp="stamp", outcome="refused"))
        assert (state.intent, state.latest) == (intent, "a")
        state.finish("b", published(2, 1))
    with open_record(tmp_path, "s", tmp_path) as state:
        assert (state.intent, state.latest, state.last_published) == (None, "b", published(2, 1))
        assert [state.done("b", stamp) for stamp in ("stamp", "rewritten")] == [published(2, 1), None]


def test_the_last_256_folders_that_are_gone_are_remembered(tmp_path):
    with open_record(tmp_path, "s", tmp_path) as state:
        state.amend({str(step): published() for step in range(258)})
        state.keep({"0"})
        gone = {name: done.gone for name, done in state.history.items()}
    assert gone == {"0": False} | {str(step): True for step in range(2, 258)}


def test_a_folder_precedes_only_later_versions():
    versions = (2, 4), (2, 5), (2, 6), (1, 9), (3, 1)
    assert [published(2, 5).precedes(*each) for each in versions] == [False, False, True, False, True]
    assert [published(0, 5).precedes(*each) for each in versions] == [False, False, True, True, False]


@pytest.mark.parametrize(
    ("changed", "as_latest", "as_earlier", "stale"),
    [
        ((), False, False, None),
        (SHARDS[:1], True, True, SHARDS[1]),
        (SHARDS, True, True, None),
        (("config.json",), True, False, None),
        (("pytorch_model.bin",), True, False, None),
        (("README.md",), False, False, None),
    ],
)
def test_only_new_weights_make_an_earlier_folder_new(changed, as_latest, as_earlier, stale):
    done = published(files=dict.fromkeys(SHARDS, (1, 1)))
    files = done.files | dict.fromkeys(changed, (1, 2))
    folder = FolderState(Path("step_1"), "", 2, marked=False, indexed=False, files=files, chosen=list(files))
    assert [is_rewritten(folder, done, latest=each) for each in (True, False)] == [as_latest, as_earlier]
    assert stale_shard(folder, done) == stale


@pytest.mark.parametrize(
    ("name", "weights", "written_ns", "reason"),
    [
        ("step_2", "new", 29, "a newer folder, step_3, is already published"),
        ("step_2", "new", 30, None),
        ("step_4", "new", 29, None),
        ("step_1", "1", 40, "its weights have not changed"),
        ("step_1", "new", 40, None),
        ("best", "1", 40, "it is the same checkpoint as step_1"),
        ("step_4", "1", 40, None),
        ("step_4", "3", 30, "it is the same checkpoint as step_3"),
        ("final", "3", 40, None),
    ],
)
def test_an_old_checkpoint_is_skipped_unless_the_trainer_has_returned_to_it(
    tmp_path, name, weights, written_ns, reason
):
    def folder(name, weights, written_ns):
        (path := tmp_path / name).mkdir(exist_ok=True)
        files = {"model.safetensors": ((path / "model.safetensors").write_text(weights), written_ns)}
        return FolderState(path, "", written_ns, marked=False, indexed=False, files=files, chosen=list(files))

    earlier = folder("step_1", "1", 10), folder("step_3", "3", 30)
    history = {
        each.name: published(files=each.files, sample=sample(each), written_ns=each.written_ns) for each in earlier
    }
    assert reason_to_skip(found := folder(name, weights, written_ns), history, "step_3") == reason
    history["step_1"] = replace(history["step_1"], outcome="refused")
    assert reason_to_skip(found, history, "step_3") == (reason if "step_3" in str(reason) else None)


@pytest.mark.parametrize(
    ("hosts", "decides"), [("w", True), ("w-", False), ("ww-", True), ("ww--", False), ("wo", False), ("wwoo", True)]
)
def test_only_most_of_the_hosts_can_ask_for_an_earlier_folder(hosts, decides):
    """A host waits (w), does not wait (-), or is offline (o)."""
    rollout = {"gateways": [], "role": "rollout", "held_at": None, "dropped": False}
    fleet = [SimpleNamespace(online=each != "o", awaited_folder="step_1" * (each == "w"), **rollout) for each in hosts]
    assert most_awaited(SimpleNamespace(hosts=fleet)).has_majority == decides
