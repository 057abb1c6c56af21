"""Record the results of the delta check, and decide from them which modules must be reloaded in every update.

A model or kernel may derive tensors from its weights in a way that tracing cannot see, and a delta would leave those
stale. The delta check therefore applies a delta, reloads the same version, and requires every tensor of the model to be
the same after both. If a tensor differs, later updates reload the nearest patched module that encloses it, and the next
delta is checked again. The set of reloaded modules grows until the check passes.

Usually the check reloads only a `LayerSample`. After any difference, all later checks reload everything.
"""

from __future__ import annotations

import logging
import os
import re
import tempfile
from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import cached_property
from pathlib import Path
from typing import Final

import msgspec
import torch
from blake3 import blake3

from ..placement.module_state import reachable_tensors
from ..placement.parameter_patcher import WeightMap
from ..placement.tensor_search import Key
from ..placement.tracing import model_tensors, pattern, storage_id
from ..plugin_protocol import Findings
from ..slices import aside, breathe

_log = logging.getLogger(__name__)
_CODE: Final = blake3(b"".join(map(Path.read_bytes, sorted(Path(__file__).parents[1].rglob("*.py"))))).hexdigest()
"""A hash of the plugin's source. It is computed at import, because an upgrade replaces the files under an engine."""
_DISPATCHER: Final = re.compile(r"(prepare_finalize|dispatcher)\.")
"""Matches the attributes in which vLLM and SGLang keep the object that dispatches tokens to experts."""
_WORKSPACE: Final = re.compile(r"(workspace|scratch)\w*(\.\d+)*$")
_OPTIONAL_SCALES: Final = frozenset({"w13_input_global_scale", "w2_input_global_scale"})
"""Scales that vLLM creates even for NVFP4A16 experts, which do not use them.

Start-up leaves them uninitialized, and a layerwise reload zeroes them. No kernel reads them: a load derives
`w13_input_scale` and `w2_input_scale` from them, and those are compared.
"""


class _Findings(msgspec.Struct):
    compared: set[str] = set()
    """The kinds of change for which a delta and a reload gave the same tensors."""
    stale: set[str] = set()
    """The modules whose tensors differed between a delta and a reload."""
    reloaded: set[str] = set()
    """Modules whose weights are reloaded, so that the engine recomputes the tensors of those in `stale`."""
    derived: set[tuple[str, str]] = set()
    """The derived tensors that existed when a comparison passed."""
    sampled: set[str] = set()
    """The kinds in `compared` that have passed only on a sample of the layers."""
    sample_failed: bool = False
    suspects: set[tuple[str, str]] = set()
    """The derived tensors that existed when a sample failed."""


def is_scratch(key: Key) -> bool:
    """Return whether a tensor is in a dispatcher or a workspace, where forward passes keep temporary data."""
    return bool(_DISPATCHER.search(key.attribute) or _WORKSPACE.search(key.attribute))


def stale_modules(patched: Mapping[Key, int], reloaded: Mapping[Key, int], loaded: Collection[str]) -> set[str]:
    """Return the modules whose tensors differ, given their fingerprints after a delta and after a full reload.

    A tensor that the reload drops counts as stale, because it may be a cache of the weights that a request refills. The
    exception is a dispatcher's tensor: a forward pass gives a dispatcher no weights to cache. Workspaces are ignored,
    because kernels write them before reading. An optional scale counts only if it is in `loaded`.
    """
    stale = {
        key
        for key, _ in patched.items() ^ reloaded.items()
        if (key in reloaded or not _DISPATCHER.search(key.attribute)) and not _WORKSPACE.search(key.attribute)
    }
    stale -= {key for key in stale if key.attribute in _OPTIONAL_SCALES and ".".join(key) not in loaded}
    if stale:
        names = ", ".join(".".join(filter(None, key)) for key in sorted(stale)[:5])
        _log.warning("patchswarm: the delta check found that %s differs between a delta and a reload", names)
    return {key.module for key in stale}


def derived_tensors(model: torch.nn.Module, weights: WeightMap) -> set[tuple[str, str]]:
    """Return the module and path of each tensor that may be derived from the weights.

    Digits are removed from the paths.
    """
    parameters, found = model_tensors(model), set()
    fed = {storage_id(parameters[name]) for name in parameters.keys() & weights.trace.sources.keys()}
    for key, tensor in reachable_tensors(model):
        breathe()
        if tensor.numel() > 1 and storage_id(tensor) not in fed and not is_scratch(key):
            found.add(_without_digits(key))
    return found


def _without_digits(key: Key) -> tuple[str, str]:
    return key.module, re.sub(r"\d+", "", key.attribute)


class DeltaCheck:
    """One rank's delta check results for one checkpoint layout.

    They are saved to disk if the engine has an `identity`.
    """

    def __init__(self, model: torch.nn.Module, weights: WeightMap, identity: str, warm: set[tuple[str, str]]) -> None:
        """Load the saved results. `warm` lists the derived tensors before the first reload, which may drop caches."""
        self._model, self._weights = model, weights
        with aside():
            self._file = _cache_file(model, weights, identity) if identity else None
        self._findings = _read(self._file) if self._file else _Findings()
        self._warm = warm | self._findings.suspects
        weights.always_reload(self._findings.reloaded)
        self._kinds = dict.fromkeys(weights.trace.opaque, "repacked")
        self._vectors: dict[str, list[str]] = {}
        """For each checkpoint tensor that is not a matrix, the parameters that it is loaded into."""
        for each in weights.trace.placements:
            breathe()
            if len(each.axes) > 1:
                self._kinds[each.tensor] = pattern(each.tensor)
            else:
                self._vectors.setdefault(each.tensor, []).append(each.parameter)
        self._patterns = {name: pattern(name) for name in self._vectors}

    @property
    def stale(self) -> list[str]:
        """The modules that patching alone leaves different from a full reload."""
        return sorted(self._findings.stale)

    @property
    def may_sample(self) -> bool:
        """Whether the check may reload only a sample of the layers, which it may until a comparison fails."""
        return not (self._findings.stale or self._findings.sample_failed)

    @property
    def has_passed(self) -> bool:
        """Whether any comparison has passed."""
        return bool(self._findings.compared)

    def uncompared(self, tensors: Collection[str], *, reload: bool, full: bool = False) -> set[str]:
        """Return the kinds of change in a delta that have not passed a check.

        With `full`, sampled checks do not count.
        """
        compared = self._findings.compared - self._findings.sampled if full else self._findings.compared
        kinds = self._name_kinds(tensors, self._deriving(tensors), reload=reload)
        return kinds - compared or (kinds if self.has_new_caches() else set())

    def kinds(self, tensors: Collection[str], *, reload: bool) -> set[str]:
        """Return all kinds of change in a delta, including those that this rank would not check."""
        return self._name_kinds(tensors, self._vectors.keys() & tensors, reload=reload)

    def report(self) -> Findings:
        """Return the results to share with other hosts.

        A check counts as passed only if the engine had filled its caches before it.
        """
        is_undecided = self._findings.sample_failed and not (self._findings.compared or self._findings.stale)
        if self._file is None or is_undecided:  # without a key, no vouch applies
            return Findings("")
        found, tensors = self._findings, self._kinds.keys() | self._vectors.keys()
        kinds: dict[str, bool] = {}
        for reload in (False, True):
            due = self._name_kinds(tensors, self._deriving(tensors), reload=reload) - found.compared
            counts = self._warm <= found.derived and self.kinds((), reload=reload) <= found.compared
            kinds |= {kind: counts and kind not in due for kind in self.kinds(tensors, reload=reload)}
        key = blake3(repr((self._file.stem, sorted(self._warm))).encode()).hexdigest(16)
        return Findings(key, kinds, failed=bool(found.stale))

    def _deriving(self, tensors: Collection[str]) -> Iterator[str]:
        """Yield the vectors among `tensors` whose module, or an enclosing one, may hold a derived tensor.

        Vectors such as norms change rarely, so each kind could trigger another check. The other vectors are therefore
        not checked.
        """
        deriving = {module for module, _ in self._warm | self._findings.derived}
        for name in self._vectors.keys() & tensors:
            if any(not deriving.isdisjoint(_enclosing(parameter)) for parameter in self._vectors[name]):
                yield name

    @cached_property
    def _by_kind(self) -> dict[str, set[str]]:
        names: dict[str, set[str]] = {}
        for name, kind in self._kinds.items():
            names.setdefault(kind, set()).add(name)
        return names

    def _name_kinds(self, tensors: Collection[str], vectors: Iterable[str], *, reload: bool) -> set[str]:
        kinds = {kind for kind, names in self._by_kind.items() if not names.isdisjoint(tensors)}
        kinds |= {"", *(self._patterns[name] for name in vectors)}
        return {f"{'reload' if reload else 'patch'} {kind}" for kind in kinds}

    def has_new_caches(self) -> bool:
        """Return whether requests have filled caches that were empty during every check so far. This is rare."""
        unseen = self._warm - self._findings.derived
        return bool(unseen and unseen & derived_tensors(self._model, self._weights))

    def distrust_samples(self, held: Iterable[Key]) -> None:
        """Record that a sample differed or could not be reloaded, and discard all earlier passes.

        The reload that follows may drop caches among the `held` tensors, so a full comparison is due once they refill.
        """
        self._findings.suspects.update(map(_without_digits, held))
        self._warm |= self._findings.suspects
        self._findings.sample_failed = True
        self._findings.compared.clear()
        self.record((), (), set())

    def record(
        self, kinds: Collection[str], differing: Collection[str], derived: set[tuple[str, str]], *, full: bool = True
    ) -> None:
        """Record a comparison, given the modules that differed and the derived tensors before the delta."""
        if differing:
            patched = {
                module
                for placements in self._weights.direct.values()
                for each in placements
                for module in _enclosing(each.parameter)
            }
            self._findings.compared.clear()
            self._findings.derived.clear()
            self._findings.stale.update(differing)
            self._findings.reloaded |= {
                next((module for module in _enclosing(f"{name}.") if module in patched), "") for name in differing
            }
            self._weights.always_reload(self._findings.reloaded)
        else:
            if (derived & self._warm) - self._findings.derived:
                self._findings.compared.clear()
            self._findings.compared.update(kinds)
            (self._findings.sampled.difference_update if full else self._findings.sampled.update)(kinds)
            self._findings.derived |= derived
        # Replicas and hosts may share the file. A pass here must not erase what another one found stale.
        saved = _read(self._file) if self._file else _Findings()
        is_news = saved.reloaded <= self._findings.reloaded and (full or not saved.sample_failed)
        if self._file and (differing or is_news):
            self._save(self._file)

    def _save(self, file: Path) -> None:
        try:
            file.parent.mkdir(parents=True, exist_ok=True)
            with tempfile.NamedTemporaryFile(dir=file.parent, delete=False) as temporary:
                temporary.write(msgspec.json.encode(self._findings, order="sorted"))
            Path(temporary.name).replace(file)
        except OSError as error:
            _log.warning("patchswarm: the delta check will run again after a restart: %s", error)


def _read(file: Path) -> _Findings:
    try:
        return msgspec.json.decode(file.read_bytes(), type=_Findings)
    except (OSError, msgspec.DecodeError):  # the comparison then runs again
        return _Findings()


def _enclosing(parameter: str) -> Iterator[str]:
    """Yield the names of the modules that contain a parameter, innermost first. The last is "", the whole model."""
    while parameter:
        parameter = parameter.rpartition(".")[0]
        yield parameter


def _cache_file(model: torch.nn.Module, weights: WeightMap, identity: str) -> Path:
    """Return the findings' file, keyed by the engine, the plugin's code, the model's structure and the placements."""
    digest = blake3(f"{identity} {torch.__version__} {_CODE}".encode())
    for name, module in model.named_modules():
        digest.update(f"{name} {type(module)} {type(getattr(module, 'quant_method', None))}".encode())
    for name, tensor in model_tensors(model).items():
        digest.update(f"{name} {tensor.dtype} {tensor.shape} {tensor.stride()}".encode())
    digest.update(repr((sorted(map(repr, weights.trace.placements)), sorted(weights.repacked))).encode())
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path("~/.cache").expanduser())
    return cache / "patchswarm" / "delta-checks" / f"{digest.hexdigest(16)}.json"
