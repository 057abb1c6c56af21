"""List the tested releases of each training framework, and say when another one is installed."""

from __future__ import annotations

import contextlib
import importlib.metadata
import importlib.util
import json
import logging
import os
import re
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from ..trainer.collective import distributed

CHECKED: Final = "_PATCHSWARM_CHECKED_RELEASES"
"""The packages that this run has checked. It is in the environment so that child processes do not repeat the line."""


@dataclass(frozen=True)
class Tested:
    """A framework's oldest and newest tested release, or its tested commits. "1.21" includes its patch releases."""

    name: str
    releases: tuple[str, ...] = ()
    commits: tuple[str, ...] = ()

    def __str__(self) -> str:
        return " to ".join(self.releases) or " and ".join(self.commits)

    def includes(self, release: str) -> bool:
        """Return whether a version or tag is in the range. Pre-releases and local versions have other code."""
        if not (self.releases and (match := re.fullmatch(r"(?:[a-z]+-)?v?(\d+(?:\.\d+)*)(?:\.post\d+)?", release))):
            return False
        own, low, high = ([*map(int, each.split("."))] for each in (match[1], self.releases[0], self.releases[-1]))
        own += [0, 0]
        return low <= own and own[: len(high)] <= high


TESTED: Final = {
    "trl": Tested("TRL", ("1.20", "1.21")),
    "verl": Tested("verl", ("0.9.1", "0.10.0")),
    "skyrl": Tested("SkyRL", ("0.5.0",)),
    "openrlhf": Tested("OpenRLHF", ("0.11.2",)),
    "slime": Tested("slime", commits=("624b824",)),
    "miles": Tested("miles", commits=("31f1ca9", "688cf82")),
}


def warn_if_untested(package: str) -> None:
    """Log one line on rank 0 if a key of `TESTED` is installed in an untested release. It is not imported."""
    checked = os.environ.get(CHECKED, "").split()
    rank = str(group.get_rank()) if (group := distributed()) else os.environ.get("RANK", "0")
    if package in checked or rank != "0":
        return
    os.environ[CHECKED] = " ".join([*checked, package])
    tested = TESTED[package]
    with contextlib.suppress(ImportError, OSError, ValueError):  # the framework's own import reports a broken install
        if found := _untested(package, tested):
            message = "patchswarm is tested with %s %s, but this run uses %s"
            logging.getLogger("patchswarm").warning(message, tested.name, tested, found)


def _untested(package: str, tested: Tested) -> str:
    """Describe the code that an import would find, unless it is tested or absent."""
    spec = importlib.util.find_spec(package)
    if spec is None or not spec.submodule_search_locations:
        return ""
    root = Path(next(iter(spec.submodule_search_locations))).parent
    version, origin = _installed(package, root)
    commit, tags = origin.get("commit_id", ""), [origin.get("requested_revision", "")]
    if (root / ".git").exists():  # a checkout's version stays the same from one release to the next
        commit, tags = _git(root, "rev-parse", "HEAD"), _git(root, "tag", "--points-at", "HEAD").split()
        if not commit:
            return f"an unknown commit in {root}"
    if commit:
        return "" if commit.startswith(tested.commits) or any(map(tested.includes, tags)) else f"commit {commit[:7]}"
    return "" if tested.includes(version) else version or f"an unknown release in {root}"


def _installed(package: str, root: Path) -> tuple[str, dict[str, str]]:
    """Return the version of the package in `root`, and its `vcs_info` of PEP 610. Another copy may be installed too."""
    for each in importlib.metadata.distributions(name=package):
        source = json.loads(each.read_text("direct_url.json") or "{}")
        if Path(str(each.locate_file(""))).resolve() == root.resolve() or source.get("url") == root.resolve().as_uri():
            return each.version or "", source.get("vcs_info", {})
    return "", {}


def _git(root: Path, *arguments: str) -> str:
    command = ["git", "-C", str(root), *arguments]
    try:
        return subprocess.run(command, capture_output=True, text=True, timeout=10, check=True).stdout.strip()  # noqa: S603
    except (OSError, subprocess.SubprocessError):
        return ""
