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
            entries.update(name for name, suite in self.suites.items() if file in suite.run.split())
            if (path := PurePosixPath(file)).parts[0] == _TESTS:
                entries.add(file if path.match("test_*.py") else str(path.parent))
        return entries

    def plan(self, entries: Collection[str], root: Path) -> dict[str, Suite]:
        """Return the suites to run, in order. All test paths that still exist share one run of pytest."""
        paths = {PurePosixPath(each) for each in entries if each not in self.suites and (root / each).exists()}
        outermost = sorted(str(each) for each in paths if paths.isdisjoint(each.parents))
        slow = Suite(f"scripts/test -m slow {shlex.join(outermost)}")
        return ({SLOW: slow} if paths else {}) | {name: each for name, each in self.suites.items() if name in entries}


def changed_since(commit: str, root: Path) -> list[str]:
    """Return the files that differ from a commit, committed or not. A moved file counts at both places."""
    changed = _files(root, "diff", "--name-only", "--no-renames", "--end-of-options", f"{commit}^{{commit}}", "--")
    return changed + _files(root, "ls-files", "--others", "--exclude-standard")


def files_below(path: str, root: Path) -> list[str]:
    """Return the checkout's files at or below a path."""
    is_inside = path and (root / path).exists() and (root / path).resolve().is_relative_to(root.resolve())
    return _files(root, "ls-files", "--cached", "--others", "--exclude-standard", "--", path) if is_inside else []


def _files(root: Path, command: str, *arguments: str) -> list[str]:
    listed = subprocess.run(["git", command, "-z", *arguments], cwd=root, capture_output=True, check=True).stdout
    return [os.fsdecode(file) for file in listed.split(b"\0") if file]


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
        if (name, code) == (SLOW, _NO_TESTS):
            outcome = "found no slow test in these paths"
        results[name] = f"{outcome} after {time.monotonic() - began_s:.0f} s"
    print("", *(f"{name}: {result}" for name, result in results.items()), sep="\n")
    if any(each.startswith("failed") for each in results.values()):
        return 1
    return 3 if any(each.startswith("not run") for each in results.values()) else 0


def main(arguments: Sequence[str] | None = None, root: Path = ROOT) -> int:
    table = Table.load(root)
    parser = argparse.ArgumentParser("scripts/test_release", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="SUITE|PATH", help="a suite, or a path that stands for its suites")
    parser.add_argument("--since", metavar="COMMIT", help="run the suites of the folders that differ from this commit")
    parser.add_argument("--list", action="store_true", help="print the suites instead of running them")
    options = parser.parse_intermixed_args(arguments)
    entries = set() if options.names or options.since is not None else {_TESTS, *table.suites}
    for name in options.names:
        if name == SLOW or name in table.suites:
            entries.add(_TESTS if name == SLOW else name)
        elif files := files_below(name, root):
            entries |= table.entries_for(files)
        else:
            known = ", ".join([SLOW, *table.suites])
            parser.error(f"{name!r} is neither a path nor one of the suites {known}; give a commit with --since")
    if options.since is not None:
        try:
            entries |= table.entries_for(changed_since(options.since, root))
        except subprocess.CalledProcessError as error:
            parser.error(f"cannot compare with {options.since!r}: {error.stderr.decode(errors='replace').strip()}")
    plan = table.plan(entries, root)
    if not plan:
        print("no suite belongs to these files")
        return 0
    if options.list:
        print(*(f"{name:16}{suite.run}" for name, suite in plan.items()), sep="\n")
        return 0
    return run_all(plan, root)


if __name__ == "__main__":
    sys.exit(main())
