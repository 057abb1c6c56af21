"""Run a second daemon on a copy of a home."""

import contextlib
import shutil

from daemon.nodes import free_port
from daemon.single import Single, configured

from patchswarm.daemon.config.home import Home


def _copy_unless_gone(source, target):
    with contextlib.suppress(FileNotFoundError):  # the daemon runs, and may have renamed a temporary file
        shutil.copy2(source, target)


def copy_of(node, root, *, seeds):
    """Another daemon on a copy of the node's home."""
    ignored = shutil.ignore_patterns("*.sock", "*.shm", "lock")
    shutil.copytree(node.home.root, root, ignore=ignored, copy_function=_copy_unless_gone)
    own = {"listen": f"127.0.0.1:{free_port()}" if node.config.node.listen else "", "seeds": seeds}
    config = configured(node.config, node=own, local={"socket": root / "s"}, storage={"slot_dir": root / "slots"})
    return Single(Home.at(root), config)


def said(node):
    return " ".join(node.driver.renewal.problems())
