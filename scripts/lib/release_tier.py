"""Run the release tier: all of it, the suites of the folders that changed since a commit, or named suites.

scripts/suites/table.toml lists the suites and their folders. The suite `slow` holds the tests with that marker.
The exit code is 1 if a suite fails, and otherwise 3 if one could not run.
"""

from __future__ import annotations

import argparse
import os
import shlex
import subprocess
import sys
import time
import tomllib
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import Final

ROOT: Final = Path(__file__).parents[2]
TABLE: Final = "scripts/suites/table.toml"
SLOW: Final = "slow"
_TESTS: Final = "tests"
_NO_TESTS: Final = 5
"""The exit code of pytest if the chosen paths have no slow test."""


@dataclass(frozen=True)
class Suite:
    """A shell command, and the environment variables without which it cannot run."""

    run: str
    needs: Sequence[str] = ()


@dataclass(frozen=True)
class Table:
    """The suites by name, and for the beginning of a path the suites and test paths that belong to it."""

    suites: Mapping[str, Suite]
    folders: Mapping[str, Sequence[str]]

    @classmethod
    def load(cls, root: Path) -> Table:
        """Read a checkout's table."""
        found = tomllib.loads((root / TABLE).read_text())
        return cls({name: Suite(**each) for name, each in found["suites"].items()}, found["folders"])

    def entries_for(self, changed: Iterable[str]) -> set[str]:
        """Return the suites and test paths that belong to these files."""
        entries: set[str] = set()
        for file in changed:
            entries.update(each for start, row in self.folders.items() if file.startswith(start) for each in row)
            if (path := PurePosixPath(file)).parts[0] == _TESTS:
                entries.add(file if path.match("test_*.py") else str(path.parent))
        return entries

    def plan(self, entries: Collection[str], root: Path) -> dict[str, Suite]:
        """Return the suites to run, in order. All test paths that still exist share one run of pytest."""
        paths = {PurePosixPath(each) for each in entries if each not in self.suites and (root / each).exists()}
        outermost = sorted(str(each) for each in paths if paths.isdisjoint(each.parents))
        slow = Suite(f"scripts/test -m slow {shlex.join(outermost)} || (($? == {_NO_TESTS}))")
        return ({SLOW: slow} if paths else {}) | {name: each for name, each in self.suites.items() if name in entries}


def changed_since(commit: str, root: Path) -> list[str]:
    """Return the files that differ from a commit, committed or not. A moved file counts at both places."""
    listings = ["diff", "--name-only", "--no-renames", "-z", "--end-of-options", f"{commit}^{{commit}}", "--"]
    untracked = ["ls-files", "--others", "--exclude-standard", "-z"]
    found = (
        subprocess.run(["git", *each], cwd=root, capture_output=True, check=True) for each in (listings, untracked)
    )
    return [os.fsdecode(file) for each in found for file in each.stdout.split(b"\0") if file]


def run_all(plan: Mapping[str, Suite], root: Path) -> int:
    """Run each suite, even after one has failed. Print how they ended, and return the exit code."""
    results: dict[str, str] = {}
    for name, suite in plan.items():
        if unset := [each for each in suite.needs if not os.environ.get(each)]:
            results[name] = f"not run: set {' and '.join(unset)}"
            continue
        print(f"\n== {name}: {suite.run}", flush=True)
        began_s = time.monotonic()
        code = subprocess.run(["bash", "-c", suite.run], cwd=root, check=False).returncode
        outcome = f"failed with exit code {code}" if code else "passed"
        results[name] = f"{outcome} after {time.monotonic() - began_s:.0f} s"
    print("", *(f"{name}: {result}" for name, result in results.items()), sep="\n")
    if any(each.startswith("failed") for each in results.values()):
        return 1
    return 3 if any(each.startswith("not run") for each in results.values()) else 0


def main(arguments: Sequence[str] | None = None, root: Path = ROOT) -> int:
    table = Table.load(root)
    parser = argparse.ArgumentParser("scripts/test_release", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="SUITE", help="run only these suites")
    parser.add_argument("--since", metavar="COMMIT", help="run the suites of the folders that differ from this commit")
    parser.add_argument("--list", action="store_true", help="print the suites instead of running them")
    options = parser.parse_args(arguments)
    known = [SLOW, *table.suites]
    if unknown := [each for each in options.names if each not in known]:
        parser.error(f"there is no suite {unknown[0]!r}; choose from {', '.join(known)}")
    entries = {_TESTS, *table.suites}
    if options.since is not None:
        try:
            entries = table.entries_for(changed_since(options.since, root))
        except subprocess.CalledProcessError as error:
            parser.error(f"cannot compare with {options.since!r}: {error.stderr.decode(errors='replace').strip()}")
    plan = {name: each for name, each in table.plan(entries, root).items() if name in (options.names or known)}
    if not plan:
        print(f"no suite to run for what has changed since {options.since}")
        return 0
    if options.list:
        print(*(f"{name:16}{suite.run}" for name, suite in plan.items()), sep="\n")
        return 0
    return run_all(plan, root)


if __name__ == "__main__":
    sys.exit(main())
