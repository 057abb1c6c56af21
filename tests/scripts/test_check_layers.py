"""The layer check finds each kind of breach, and only that."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

REPOSITORY = Path(__file__).parents[2]
SOUND = {
    "protocol/ids.py": "import struct\nget_or_insert_function(module, kind, f'llvm.ctpop.i{bits}')\n",
    "protocol/codec/__init__.py": "",
    "protocol/codec/bits.py": "from ..ids import digest\n",
    "storage/files.py": "import os\nfrom ..protocol.codec import bits\n",
    "daemon/node/__init__.py": "",
    "daemon/node/node.py": "from .net import peer\nfrom ..gateway import main\nfrom .publisher import publish\n",
    "daemon/compat/old.py": "from ..node.net import peer\nfrom ..client import api\n",
    "daemon/gateway/main.py": "from ..client import api\n",
    "daemon/cli.py": "def main():\n    from .node.node import Node\n",
    "daemon/node/publisher.py": "from ...storage.files import write\nfrom .net.peer import Peer\n",
    "daemon/node/net/__init__.py": "driver.swarm.tick()\n",
    "daemon/node/net/peer.py": "import asyncio\nfrom ....protocol.ids import digest\n",
    "daemon/client/__init__.py": "",
    "daemon/client/api.py": "from ...protocol import ids\n",
}


def check(root, files):
    for path, text in {**SOUND, **files}.items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_text(text)
    done = subprocess.run(
        [sys.executable, REPOSITORY / "scripts/dev/check_layers", root], capture_output=True, text=True, check=False
    )
    return done.returncode, done.stdout.splitlines()


def test_a_sound_house_passes(tmp_path):
    assert check(tmp_path, {}) == (0, [f"layers hold: {len(SOUND)} modules"])


@pytest.mark.parametrize(
    ("path", "text", "complaint"),
    [
        ("protocol/ids.py", "from ..storage import files\n", "protocol/ids.py:1: imports upward: storage.files"),
        (
            "protocol/ids.py",
            "def late():\n    from ..storage.files import write\n",
            "protocol/ids.py:2: imports upward: storage.files",
        ),
        ("storage/files.py", "import patchswarm.daemon.node\n", "storage/files.py:1: imports upward: daemon.node"),
        ("daemon/node/publisher.py", "self._driver.swarm.gossip\n", "daemon/node/publisher.py:1: uses .swarm"),
        ("protocol/ids.py", "import os.path\n", "protocol/ids.py:1: .*imports os"),
        ("protocol/ids.py", "from time import time\n", "protocol/ids.py:1: .*imports time"),
        ("protocol/ids.py", "\nopen('f')\n", "protocol/ids.py:2: .*calls open"),
        ("protocol/ids.py", "read = types.ExternalFunction('pread', kind)\n", "protocol/ids.py:1: .*ExternalFunction"),
        ("protocol/ids.py", "from numba.types import ExternalFunction as F\n", "protocol/ids.py:1: .*ExternalFunction"),
        ("protocol/ids.py", "cgutils.get_or_insert_function(module, kind, 'recv')\n", "protocol/ids.py:1: .*'recv'"),
        ("protocol/ids.py", "ir.Function(module, kind, name=chosen)\n", "protocol/ids.py:1: .*function chosen"),
        ("protocol/ids.py", "ir.FunctionType(word, []).as_pointer()\n", "protocol/ids.py:1: .*function pointer"),
        ("protocol/ids.py", "kind = ir.FunctionType(word, [])\nkind.as_pointer()\n", "protocol/ids.py:2: .*pointer"),
        ("protocol/ids.py", "builder.asm(kind, 'syscall', '', [], True)\n", "protocol/ids.py:1: .*uses asm"),
        (
            "protocol/ids.py",
            "import numpy as np\nnp.random.default_rng()\n",
            "protocol/ids.py:2: .*numpy.random",
        ),
        (
            "daemon/node/publisher.py",
            "from .node import Node\n",
            "daemon/node/publisher.py:1: imports daemon.node.node",
        ),
        (
            "daemon/node/net/peer.py",
            "from ...compat import old\n",
            "daemon/node/net/peer.py:1: .*only for released names",
        ),
        (
            "daemon/client/api.py",
            "from ..node.net.peer import Peer\n",
            "daemon/client/api.py:1: .*peer side.*host side",
        ),
        ("daemon/node/publisher.py", "from ..client import api\n", "daemon/node/publisher.py:1: imports the library"),
    ],
)
def test_a_breach_is_named_with_its_place(tmp_path, path, text, complaint):
    returncode, lines = check(tmp_path, {path: text})
    assert returncode == 1
    assert any(re.match(complaint, line) for line in lines), lines


def test_an_import_cycle_is_shown_as_its_path(tmp_path):
    returncode, lines = check(tmp_path, {"protocol/ids.py": "def late():\n    from .codec.bits import pack\n"})
    assert returncode == 1
    assert lines == ["import cycle: protocol.ids -> protocol.codec.bits -> protocol.ids"]


def test_an_import_for_type_checkers_closes_a_cycle_but_touches_nothing(tmp_path):
    guarded = "if TYPE_CHECKING:\n    import random\n    from .codec.bits import Bits\n"
    assert check(tmp_path, {"protocol/ids.py": guarded}) == (
        1,
        ["import cycle: protocol.ids -> protocol.codec.bits -> protocol.ids"],
    )


@pytest.mark.extended
@pytest.mark.parametrize("folder", ["daemon", "daemon/trainer", "storage", "protocol", "scripts/lib"])
def test_packages_that_import_each_other_are_named_although_no_module_is_in_a_cycle(tmp_path, folder):
    files = {
        f"{folder}/a/high.py": "from ..b.low import x\n",
        f"{folder}/a/low.py": "",
        f"{folder}/b/high.py": "from ..a import low\n",
        f"{folder}/b/low.py": "",
    }
    returncode, (line,) = check(tmp_path, files)
    a, b = (f"{folder.replace('/', '.')}.{name}" for name in "ab")
    assert returncode == 1
    assert line.startswith(f"package cycle: {a} -> {b} -> {a}")
    assert f"{b}.high imports {a}.low" in line
    assert check(tmp_path, files | {f"{folder}/b/high.py": ""})[0] == 0


def test_a_package_cycle_may_run_through_a_lone_module(tmp_path):
    returncode, (line,) = check(tmp_path, {"daemon/node/net/late.py": "from ..publisher import publish\n"})
    assert returncode == 1
    assert "daemon.node.net.late imports daemon.node.publisher" in line


@pytest.mark.extended
def test_the_swarm_core_counts_as_one_package(tmp_path):
    core = {
        "protocol/swarm/core.py": "from ..scheduler import picker\n",
        "protocol/swarm/peer.py": "from ..codec import bits\n",
        "protocol/scheduler/picker.py": "from ..swarm import peer\n",
    }
    assert check(tmp_path, core)[0] == 0
    returncode, (line,) = check(tmp_path, core | {"protocol/codec/late.py": "from ..scheduler import picker\n"})
    assert returncode == 1
    assert "protocol.codec.late imports protocol.scheduler.picker" in line


@pytest.mark.extended
def test_scripts_may_import_every_layer_but_not_each_other_in_a_cycle(tmp_path):
    scripts = {
        "scripts/lib/demo.py": "from patchswarm.daemon import node\nfrom simulator.world import World\n",
        "scripts/lib/simulator/world.py": "from .node import Node\n",
        "scripts/lib/simulator/node.py": "import time\n",
    }
    assert check(tmp_path, scripts)[0] == 0
    returncode, (line,) = check(tmp_path, scripts | {"scripts/lib/simulator/node.py": "import demo\n"})
    assert returncode == 1
    assert "scripts.lib.simulator.node -> scripts.lib.demo" in line
