"""`--model-size` chooses the number of slots."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from patchswarm.daemon.cli.app import main
from patchswarm.daemon.config.home import Home
from patchswarm.daemon.config.schema import Config
from patchswarm.daemon.config.sizing import choose_slots
from patchswarm.daemon.errors import BadInputError
from patchswarm.storage import files
from patchswarm.storage.space import DISK_SHARE

MB = 10**6


@pytest.fixture(autouse=True)
def container(monkeypatch):
    """A large tmpfs under a memory limit that leaves about 1000 MB for slots."""
    monkeypatch.setattr(files, "memory_limit_bytes", lambda: 1540 * MB)
    monkeypatch.setattr(files.Files, "is_in_memory", lambda *_: True)
    for name in ("total_bytes", "free_bytes"):
        monkeypatch.setattr(files.Files, name, lambda *_: 10**12)


def init(home, size):
    return CliRunner().invoke(main, ["init", "--site=a", "--listen=:7340", f"--home={home}", "--model-size", size])


@pytest.mark.parametrize(("size", "slots"), [("300M", 2), ("400M", 1), ("800M", 1)])
def test_init_writes_the_slots_that_fit(tmp_path, size, slots):
    (tmp_path / "lost+found").mkdir()
    result = init(tmp_path, size)
    assert Config.load(Home.at(tmp_path)).storage.slots == slots
    assert ("slots = 1" in result.output) == (slots == 1)


@pytest.mark.parametrize(("size", "message"), [("1.1G", "of memory"), ("700B", "parameter count"), ("16", "16 bytes")])
def test_init_refuses_a_size_that_cannot_be_right(tmp_path, size, message):
    assert message in init(tmp_path, size).stderr
    assert list(tmp_path.iterdir()) == []


def test_a_rollout_host_counts_two_copies_and_the_chunks_beside_them(tmp_path, monkeypatch):
    assert [choose_slots(tmp_path, tmp_path, size * MB, is_head=False) for size in (400, 600)] == [2, 1]
    monkeypatch.setattr(files.Files, "free_bytes", lambda *_: 1000 * MB)
    assert choose_slots(tmp_path, tmp_path, 400 * MB, is_head=False) == 1


@pytest.mark.parametrize("is_head", [False, True])
def test_the_disk_that_the_manual_names_is_just_enough(tmp_path, monkeypatch, is_head):
    manual = (Path(__file__).parents[3] / "docs/operations.md").read_text()
    assert f"plan {DISK_SHARE:g} times the model" in manual
    monkeypatch.setattr(files.Files, "is_in_memory", lambda *_: False)
    monkeypatch.setattr(files.Files, "free_bytes", lambda *_: round(DISK_SHARE * 1000) * MB)
    assert choose_slots(tmp_path, tmp_path, 1000 * MB, is_head=is_head) == 1
    with pytest.raises(BadInputError, match="this model needs"):
        choose_slots(tmp_path, tmp_path, 1001 * MB, is_head=is_head)
