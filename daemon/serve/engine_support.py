"""Find out what will work with the releases of the engine and the plugin in an environment."""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from ..engines.release_range import ReleaseRange, numbers
from ..engines.sglang import releases as sglang
from ..engines.vllm import releases as vllm

_PROBE: Final = """
import contextlib, importlib.metadata, importlib.util, json, pathlib, sys
engine, route, found = sys.argv[1], sys.argv[2].encode(), {}
with contextlib.suppress(Exception):
    found["release"] = importlib.metadata.version(engine)
    package = pathlib.Path(importlib.util.find_spec(engine).origin).parent
    if files := [*package.glob("entrypoints/**/*.py"), *package.glob("srt/entrypoints/**/*.py")]:
        found["has_route"] = any(route in file.read_bytes() for file in files)
with contextlib.suppress(Exception):
    plugin = importlib.metadata.distribution("patchswarm")
    if any(each.group.endswith("plugins") for each in plugin.entry_points):
        found["plugin"] = plugin.version
        found["has_sums"] = bool(importlib.util.find_spec("patchswarm.protocol.codec.hashing.element_sum"))
        found["has_range"] = bool(importlib.util.find_spec("patchswarm.daemon.engines.release_range"))
        found["has_choice"] = bool(importlib.util.find_spec("patchswarm.daemon.engines.vllm.kernel_choice"))
print("\\n" + json.dumps(found))
"""
"""A script for the engine's Python that prints a `_Found` as JSON. It imports neither the engine nor the plugin."""
_PROBE_S: Final = 60.0
_ENGINES: Final = {"vllm": (vllm.SUPPORTED, "/weight_info"), "sglang": (sglang.SUPPORTED, "/update_weight_version")}
"""Each engine's supported releases, and a route without which the gateway cannot label its weights."""
_FULL: Final = "so every update will be a full reload, and nothing inside the engine is verified"
_INSTALL: Final = "install this release of patchswarm in the engine's environment"


class _Found(msgspec.Struct, frozen=True):
    release: str = ""
    plugin: str = ""
    has_route: bool = True
    has_sums: bool = False
    has_range: bool = False
    has_choice: bool = False


@dataclass(frozen=True)
class Support:
    """The update features that the engine and the plugin in one environment support."""

    release: str
    """The engine's release, or "" if it is unknown."""
    plugin: str
    """The release of patchswarm there, or ""."""
    deltas: bool
    """Whether the host can count on relative deltas, and so do without each version's files."""
    notice: str
    """A warning about the features that will not work, or "" if all will."""
    updates: bool = True
    """False if no update can work, not even a full reload."""
    chooses_kernels: bool = False
    """Whether the plugin steers the engine to kernels that it can update."""


def find_support(kind: str, program: Path, environment: Mapping[str, str]) -> Support:
    """Ask the interpreter of an engine's `program`. It blocks for a moment."""
    supported, route = _ENGINES[kind]
    try:
        ended = subprocess.run(  # noqa: S603 -- the engine's own interpreter
            [str(_interpreter(program)), "-c", _PROBE, kind, route],
            env=environment,
            cwd=program.parent,
            capture_output=True,
            timeout=_PROBE_S,
            check=True,
        )
        found = msgspec.json.decode(ended.stdout.rstrip().rpartition(b"\n")[2], type=_Found)
    except (OSError, subprocess.SubprocessError, msgspec.DecodeError):
        notice = f"the Python behind {program} did not answer; deltas need the plugin and {supported}"
        return Support("", "", deltas=False, notice=notice)
    return _judge(found, supported, route)


def may_have_hopper() -> bool:
    """Return False if the driver lists only other GPUs. It blocks for a moment."""
    query = ["nvidia-smi", "--query-gpu=compute_cap", "--format=csv,noheader"]
    try:
        return b"9.0" in subprocess.run(query, capture_output=True, timeout=_PROBE_S, check=True).stdout.split()  # noqa: S603
    except (OSError, subprocess.SubprocessError):
        return True


def _judge(found: _Found, supported: ReleaseRange, route: str) -> Support:
    result = partial(Support, found.release, found.plugin, deltas=False, chooses_kernels=found.has_choice)
    engine, series = f"{supported.engine} {found.release}", numbers(found.release)[:2]
    is_below = bool(found.release) and numbers(found.release) < supported.first
    if is_below and not found.has_route:
        return result(notice=f"{engine} has no {route}, so no update can work; install {supported}", updates=False)
    if too_old := supported.too_old(found.release):
        return result(notice=f"{too_old}, {_FULL}; upgrade {supported.engine}")
    if not found.plugin:
        return result(notice=f"the engine has no plugin, {_FULL}; {_INSTALL}")
    if supported.is_newer(found.release) or is_below:
        notice = "the plugin will try deltas under its usual checks, and updates are full reloads if it cannot load"
        notice += "; if deltas work, --rebuild on-demand lets a new home skip writing the files at each step"
        return result(notice=f"{engine} is not among the supported releases ({supported}): {notice}")
    if supported is vllm.SUPPORTED and not found.has_range and series not in {(), (0, 35)}:
        notice = f"the engine's plugin is made for vLLM 0.35, so updates of {engine} may be full reloads"
        return result(notice=f"{notice}; {_INSTALL}")
    if not found.has_sums:
        return result(
            notice=f"the engine's plugin is old, so the host must write each version's files for deltas; {_INSTALL}"
        )
    return result(deltas=True, notice="")


def _interpreter(program: Path) -> Path:
    """Return the Python that a program's first line names or, behind a shell wrapper, the one beside it."""
    with program.open("rb") as file:
        named = re.match(rb"#!\s*(/\S*/python[\d.]*)\s", file.readline(4096))
    return Path(os.fsdecode(named[1])) if named else program.resolve().parent / "python3"
