"""Ask the package index whether an engine or a training framework has a release after the tested ones."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator

from patchswarm.daemon.integrations.releases import TESTED

from .install import COMMON_PYTHON, VERSIONS, InstallError


def newest(package: str) -> str:
    """Return a package's newest final release. Raises InstallError."""
    # pip would hide a release that needs a later Python than this one.
    command = [sys.executable, "-m", "pip", "index", "versions", "--ignore-requires-python", COMMON_PYTHON, package]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode or not (found := re.match(r"\S+ \((\S+)\)", done.stdout)):
        raise InstallError(f"could not ask the package index for {package}:\n{done.stderr[-1000:]}")
    return found[1]


def _numbers(release: str) -> list[int]:
    return [int(each) for each in re.findall(r"\d+", release)[:3]]


def newer_releases() -> Iterator[str]:
    """Yield a line for each package with a newer release. Those that are tested by commit are not in the index."""
    frameworks = {package: each.releases[-1] for package, each in TESTED.items() if each.releases}
    for package, tested in (VERSIONS | frameworks).items():
        last = _numbers(tested)  # "1.21" includes its patch releases
        if _numbers(release := newest(package))[: len(last)] > last:
            yield f"{package} {release} is newer than the tested {tested}"
