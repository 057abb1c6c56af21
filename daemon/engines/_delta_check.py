"""Remember how deltas compared with the engine's own full reload, and which modules must be reloaded as a result.

A model or kernel may derive tensors from its weights in a way that no trace shows. So a delta is followed by a full
reload, and every held tensor must be the same after both. If one differs, the weights around it are reloaded in later
updates, and the next delta is compared again. The reloaded part grows until the comparison passes.
"""

from __future__ import annotations

import contextlib
import logging
import os
import tempfile
from collections.abc import Collection, Iterator
from pathlib import Path

import msgspec
import torch
from blake3 import blake3

from ._module_state import held_tensors
from ._slices import aside, breathe
from .parameter_patcher import WeightMap
from .placement import model_tensors, pattern

_log = logging.getLogger(__name__)


class _Findings(msgspec.Struct):
    compared: set[str] = set()
    """The kinds of change that gave the same tensors as a full reload."""
    stale: set[str] = set()
    """Modules that a delta left different."""
    reloaded: set[str] = set()
    """Modules whose weights are reloaded, so that those in `stale` follow."""


class DeltaCheck:
    """One rank's findings for one checkpoint layout. They are kept on disk if the engine has an `identity`."""

    def __init__(self, model: torch.nn.Module, weights: WeightMap, identity: str) -> None:
        self._weights = weights
        with aside():
            self._file = _cache_file(model, weights, identity) if identity else None
        self._findings = _Findings()
        if self._file:
            with contextlib.suppress(OSError, msgspec.DecodeError):  # the comparison then runs again
                self._findings = msgspec.json.decode(self._file.read_bytes(), type=_Findings)
        weights.always_reload(self._findings.reloaded)
        # Vectors such as norms change rarely, so each kind could cost another comparison. It is only worth it where
        # their own module, or one above it, holds a tensor that the checkpoint does not feed.
        deriving = {
            key.module
            for key, tensor in held_tensors(model, 1).items()
            if tensor.numel() > 1 and ".".join(filter(None, key)) not in weights.trace.sources
        }
        self._kinds = dict.fromkeys(weights.trace.opaque, "repacked")
        for each in weights.trace.placements:
            breathe()
            risky = len(each.axes) > 1 or not deriving.isdisjoint(_enclosing(each.parameter))
            self._kinds[each.tensor] = pattern(each.tensor) if risky else ""

    @property
    def stale(self) -> list[str]:
        """The modules that patching alone leaves different from a full reload."""
        return sorted(self._findings.stale)

    def uncompared(self, tensors: Collection[str], *, reload: bool) -> set[str]:
        """Return the kinds of change in a delta that no comparison has covered. The first delta always has one."""
        kinds = {"", *(self._kinds.get(name, "") for name in tensors)}
        return {f"{'reload' if reload else 'patch'} {kind}" for kind in kinds} - self._findings.compared

    def record(self, kinds: Collection[str], differing: Collection[str]) -> None:
        """Record a comparison, given the modules that differed."""
        if differing:
            _log.warning("patchswarm: a delta left %s different from a full reload", ", ".join(sorted(differing)[:5]))
            patched = {
                module
                for placements in self._weights.direct.values()
                for each in placements
                for module in _enclosing(each.parameter)
            }
            self._findings.compared.clear()
            self._findings.stale.update(differing)
            self._findings.reloaded |= {
                next((module for module in _enclosing(f"{name}.") if module in patched), "") for name in differing
            }
            self._weights.always_reload(self._findings.reloaded)
        else:
            self._findings.compared.update(kinds)
        if self._file:
            self._save(self._file)

    def _save(self, file: Path) -> None:
        try:
            file.parent.mkdir(parents=True, exist_ok=True)
            with tempfile.NamedTemporaryFile(dir=file.parent, delete=False) as temporary:
                temporary.write(msgspec.json.encode(self._findings, order="sorted"))
            Path(temporary.name).replace(file)
        except OSError as error:
            _log.warning("patchswarm: the delta check will run again after a restart: %s", error)


def _enclosing(parameter: str) -> Iterator[str]:
    """Yield the modules that contain a parameter, from its own to the model, whose name is ""."""
    while parameter:
        parameter = parameter.rpartition(".")[0]
        yield parameter


def _cache_file(model: torch.nn.Module, weights: WeightMap, identity: str) -> Path:
    """Name the file by the engine, this plugin's code, the model's structure and what the loaders do on this rank."""
    digest = blake3(f"{identity} {torch.__version__}".encode())
    for source in sorted(Path(__file__).parent.glob("*.py")):
        digest.update(source.read_bytes())
    for name, module in model.named_modules():
        digest.update(f"{name} {type(module)} {type(getattr(module, 'quant_method', None))}".encode())
    for name, tensor in model_tensors(model).items():
        digest.update(f"{name} {tensor.dtype} {tensor.shape} {tensor.stride()}".encode())
    digest.update(repr((weights.trace.placements, sorted(weights.repacked))).encode())
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path("~/.cache").expanduser())
    return cache / "patchswarm" / "delta-checks" / f"{digest.hexdigest(16)}.json"
