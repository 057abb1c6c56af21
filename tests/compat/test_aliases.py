"""Old import paths, short paths and the package root all lead to the same objects."""

import importlib.util
import pickle
import re
import subprocess
import sys
import warnings
from pathlib import Path
from unittest import mock

import pytest
from support.released import SIXTH, modules_of

from patchswarm.daemon.compat.aliases import ALIASES, DOCUMENTED, alias_of
from patchswarm.protocol.gossip import state
from patchswarm.storage.slots.writer import SlotWriter

pytestmark = pytest.mark.filterwarnings("ignore:patchswarm.* is deprecated:DeprecationWarning")


def python(*arguments):
    return subprocess.run([sys.executable, "-P", *arguments], capture_output=True, text=True, check=True)


def run(code):
    return python("-c", code).stdout.strip()


NEED_AN_ENGINE = (".sglang_worker", ".vllm_worker", ".vllm_transfer")


@pytest.mark.parametrize("path", [path for path in ALIASES if not path.endswith(NEED_AN_ENGINE)])
def test_an_alias_gives_the_very_objects_of_its_targets(path):
    alias = importlib.import_module(f"patchswarm.{path}")
    targets = [importlib.import_module(f"patchswarm.{each}") for each in ALIASES[path].modules]
    for old, new in ALIASES[path].renamed.items():
        assert getattr(alias, old) is next(vars(each)[new] for each in targets if new in vars(each))
    assert not hasattr(alias, "no_such_name")


def test_every_module_of_the_daemon_that_has_moved_since_0_5_0_gives_the_very_objects_of_its_successors():
    moved = [name for name in modules_of(SIXTH) if not importlib.util.find_spec(name).origin]
    assert len(moved) > 200
    for name, path in [(old, new) for old in moved for new in alias_of(old).modules]:
        alias, successor = importlib.import_module(name), importlib.import_module(f"patchswarm.{path}")
        assert successor.__file__
        ours = (successor.__name__, "patchswarm") if path.startswith("daemon.ipc.") else (successor.__name__,)
        defined = {key: each for key, each in vars(successor).items() if getattr(each, "__module__", "") in ours}
        defined.pop("__annotate__", None)  # Python 3.14 gives modules their own
        assert all(getattr(alias, key) is each for key, each in defined.items()), name


def test_a_moved_package_has_only_its_modules_and_leaves_the_new_package_as_it_is():
    from patchswarm.daemon.net import peer as old
    from patchswarm.daemon.node import net

    assert net.peer.__name__ == "patchswarm.daemon.node.net.peer"
    with mock.patch("patchswarm.daemon.net.peer.MAX_QUEUED_BYTES", 3):
        assert net.peer.MAX_QUEUED_BYTES == 3
    assert net.peer.MAX_QUEUED_BYTES == old.MAX_QUEUED_BYTES > 3
    assert run("import patchswarm.daemon.net.driver; print(patchswarm.daemon.net.bans.BanList.__name__)") == "BanList"
    with pytest.raises(ModuleNotFoundError, match=r"patchswarm\.daemon\.net\.nothing"):
        importlib.import_module("patchswarm.daemon.net.nothing")


def test_patching_through_an_old_path_reaches_the_code_and_is_undone():
    before = state.WINDOW
    with mock.patch("patchswarm.protocol.gossip.WINDOW", 3):
        assert state.WINDOW == 3
    assert before == state.WINDOW


def test_nested_patches_by_pytest_through_an_old_path_are_undone():
    before = state.WINDOW
    with pytest.MonkeyPatch.context() as outer:
        outer.setattr("patchswarm.protocol.gossip.WINDOW", 3)
        with pytest.MonkeyPatch.context() as inner:
            inner.setattr("patchswarm.protocol.gossip.WINDOW", 4)
            assert state.WINDOW == 4
        assert state.WINDOW == 3
    assert before == state.WINDOW


def test_old_pickles_and_star_imports_find_renamed_classes():
    assert pickle.loads(b"cpatchswarm.storage.building\nBuilding\n.") is SlotWriter
    assert run("from patchswarm.daemon.fleet.shun import *; print(Shunned.__name__)") == "BanList"


def test_hooks_have_short_paths():
    from patchswarm.daemon.integrations import slime
    from patchswarm.integrations.slime import publish_weights

    assert publish_weights is slime.publish_weights


def test_the_probe_runs_under_its_released_path():
    assert "readyz" in python("-Werror", "-m", "patchswarm.daemon.local.probe", "--help").stdout


@pytest.mark.parametrize(
    ("line", "new"),
    [
        ("import patchswarm.daemon.units", "daemon.config.units"),
        ("from patchswarm.daemon import units", "daemon.config.units"),
        ("from patchswarm.daemon.local.errors import LocalError", "daemon.ipc.errors"),
        ("importlib.import_module('patchswarm.daemon.exits')", "daemon.errors"),
        ("from patchswarm.daemon.net.data.stats import TransferStats", "daemon.node.net.data.stats"),
        ("from patchswarm.daemon.replica import Replica", "daemon.node.replica.replica.Replica"),
        ("from patchswarm.daemon.telemetry import metrics", "daemon.node.telemetry.metrics"),
        ("from patchswarm.protocol.chance import Chance", "protocol.rng.Rng"),
        ("from patchswarm.daemon.config import Config", "daemon.config.schema.Config"),
    ],
)
def test_an_undocumented_path_warns_at_the_importing_line_and_names_the_new_one(tmp_path, line, new):
    program = tmp_path / "program.py"
    program.write_text(f"import importlib\n{line}\n")
    shown = [each for each in python(program).stderr.splitlines() if "DeprecationWarning" in each]
    assert all(each.startswith(f"{program}:2: ") for each in shown)
    assert sum(f"patchswarm.{new}." in each for each in shown) == 1


@pytest.mark.parametrize("path", sorted(DOCUMENTED))
def test_a_documented_path_is_silent(path):
    sys.modules.pop(f"patchswarm.{path}", None)  # a module warns only when it is first imported
    with warnings.catch_warnings():
        warnings.filterwarnings("error", "patchswarm")
        alias = importlib.import_module(f"patchswarm.{path}")
        assert [getattr(alias, name) for name in alias.__all__]


def test_a_package_that_was_a_module_is_silent_about_its_own_modules():
    python("-Werror", "-c", "from patchswarm.daemon.config import units; from patchswarm.storage.slots import table")


def is_deprecated(name):
    alias = alias_of(name) if name.removeprefix("patchswarm.") not in DOCUMENTED else None
    return alias and alias.modules and not importlib.util.find_spec(name).origin


def test_our_own_code_names_no_deprecated_path():
    """This covers the scripts and the programs in strings, whose warnings pytest does not see."""
    root = Path(__file__).parents[2]
    named = {}
    for file in (file for folder in ("daemon", "scripts", "tests") for file in (root / folder).rglob("*")):
        if file.is_file() and file.suffix in (".py", ".sh", ".yaml", "") and file.parent.name != "compat":
            text = file.read_text(errors="replace").replace(" import ", ".")
            for name in re.findall(r"patchswarm(?:\.\w+)+", text):
                named |= {name.rsplit(".", depth)[0]: file for depth in range(3)}
    assert is_deprecated("patchswarm.daemon.units")
    assert is_deprecated("patchswarm.daemon.net.peer")
    assert not {name: file for name, file in named.items() if is_deprecated(name)}
