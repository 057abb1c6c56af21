"""Old import paths, short paths and the package root all lead to the same objects."""

import importlib
import pickle
import subprocess
import sys
from unittest import mock

import pytest

from patchswarm._aliases import ALIASES
from patchswarm.protocol.gossip import state
from patchswarm.storage.slots.writer import SlotWriter


def run(code):
    return subprocess.run([sys.executable, "-P", "-c", code], capture_output=True, text=True, check=True).stdout.strip()


NEED_AN_ENGINE = (".sglang_worker", ".vllm_worker", ".vllm_transfer")


@pytest.mark.parametrize("path", [path for path in ALIASES if not path.endswith(NEED_AN_ENGINE)])
def test_an_alias_gives_the_very_objects_of_its_targets(path):
    alias = importlib.import_module(f"patchswarm.{path}")
    targets = [importlib.import_module(f"patchswarm.{each}") for each in ALIASES[path].modules]
    for old, new in ALIASES[path].renamed.items():
        assert getattr(alias, old) is next(vars(each)[new] for each in targets if new in vars(each))
    assert not hasattr(alias, "no_such_name")


def test_patching_through_an_old_path_reaches_the_code_and_is_undone():
    before = state.WINDOW
    with mock.patch("patchswarm.protocol.gossip.WINDOW", 3):
        assert state.WINDOW == 3
    assert before == state.WINDOW


def test_old_pickles_and_star_imports_find_renamed_classes():
    assert pickle.loads(b"cpatchswarm.storage.building\nBuilding\n.") is SlotWriter
    assert run("from patchswarm.daemon.fleet.shun import *; print(Shunned.__name__)") == "BanList"


def test_the_package_root_exports_the_api_without_numba_or_torch():
    code = "import sys; from patchswarm import *; print(Client.__name__, {'numba', 'torch'} & set(sys.modules))"
    assert run(code) == "Client set()"
    assert run("import sys, patchswarm; print('patchswarm.daemon' in sys.modules)") == "False"


def test_hooks_have_short_paths():
    from patchswarm.daemon.integrations import slime
    from patchswarm.integrations.slime import publish_weights

    assert publish_weights is slime.publish_weights


def test_the_probe_runs_under_its_released_path():
    command = [sys.executable, "-P", "-m", "patchswarm.daemon.local.probe", "--help"]
    assert "readyz" in subprocess.run(command, capture_output=True, text=True, check=True).stdout
