"""Combine the ranks' reports on a checkpoint, and distinguish a partly loaded model from tensors that are unused.

Healthy loaders drop many tensors: MTP layers, a tower or its last layers, the indexers or KV projections of some
layers, and padding. Refusing such an engine would be worse than listing them, so only the gaps in `_gaps` count.
"""

from __future__ import annotations

import base64
import re
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from math import prod
from typing import Final

import msgspec

from .plugin_protocol import Holdings, LayoutInfo, ReloadCause

Part = tuple[int, tuple[tuple[int, int], ...]]
"""Some elements of a tensor: the offset of the first, and the stride and size of each axis, the outermost first."""

_NUMBER: Final = r"(?<![^.])(0|[1-9][0-9]{0,8})(?![^.])"
_ANY_NUMBER: Final = re.compile(_NUMBER)
_LAST_NUMBER: Final = re.compile(f"(.*){_NUMBER}(.*)")
_EXPERT: Final = re.compile(r"(?<=experts\.)[0-9]+")
_BESIDE_DECODER: Final = re.compile(
    r"vis(ion|ual)|\bvit\b|\bvpm\b|image|audio|speech|talker|(?<!transformer\.)encoder|mtp|nextn|eh_proj"
)
"""Matches the modules beside the decoder. It allows for ChatGLM, whose decoder is `transformer.encoder`."""
_TABLE: Final = re.compile(r"emb|head|wte|output\.weight|output_layer|proj_out")
_POSITIONS: Final = re.compile(r"position|pos_emb|wpe|rotary|rope")
_MAX_PATTERNS: Final = 50


class Holding(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A checkpoint tensor's format, and what a rank does with it."""

    shape: tuple[int, ...]
    size_bytes: int
    parts: tuple[Part, ...] = ()
    """The parts of the tensor that the loader copies."""
    traced: bool = False
    """Whether the tensor reaches a parameter, copied or transformed."""
    opaque: bool = False
    """Whether the loader transforms the tensor or could not be traced, so that the rank may hold all of it."""
    causes: tuple[tuple[str, str], ...] = ()
    """Why the tensor cannot be patched, with the remedy."""
    reloaded_by: tuple[tuple[str, str], ...] = ()


class _Report(msgspec.Struct, frozen=True):
    holdings: list[Holding]
    series: list[tuple[str, tuple[int, ...], str, int]]
    """Tensors whose names differ only in their last number: the text before it, the numbers, the text after it, and
    the index of their holding. A name without a number has -1."""
    missing: Sequence[str]
    layers: int | None


@dataclass(frozen=True, slots=True)
class _Tensor:
    """How all ranks together load a tensor. Draft models count only for the last three fields."""

    shape: tuple[int, ...]
    size_bytes: int
    traced: bool
    share: float
    """An upper bound on the loaded share of the tensor."""
    lacks_only_end: bool
    drafted: bool
    causes: frozenset[tuple[str, str]]
    reloaded_by: frozenset[tuple[str, str]]


@dataclass(frozen=True, slots=True)
class Coverage:
    """How an engine holds a checkpoint."""

    layout: LayoutInfo
    gap: str
    """A description of the weights that the model needs and no rank loads, or ""."""


def pack(tensors: Iterable[tuple[str, Holding]], missing: Sequence[str] = (), layers: int | None = None) -> str:
    """Encode one rank's holdings, its weight matrices into which nothing is copied, and its model's layer count."""
    indexes: dict[Holding, int] = {}
    numbers: dict[tuple[str, str, int], list[int]] = {}
    for name, holding in tensors:
        before, number, after = found.groups() if (found := _LAST_NUMBER.fullmatch(name)) else (name, "-1", "")
        # The bare entries are the same on all ranks, so `combine` expands them once.
        for each in dict.fromkeys((Holding(holding.shape, holding.size_bytes), holding)):
            numbers.setdefault((before, after, indexes.setdefault(each, len(indexes))), []).append(int(number))
    series = [(before, tuple(sorted(own)), after, index) for (before, after, index), own in numbers.items()]
    report = _Report(list(indexes), series, missing, layers)
    return base64.b64encode(zlib.compress(msgspec.msgpack.encode(report))).decode()


def combine(reports: Iterable[Holdings], layers: int | None = None, *, own_head: bool = False) -> Coverage:
    """Combine the reports of all ranks and drafts. The other arguments are the config's. Raises ValueError."""
    series: dict[tuple[str, tuple[int, ...], str], set[tuple[Holding, bool]]] = {}
    missing: set[str] = set()
    for each in dict.fromkeys(reports):
        try:
            report = msgspec.msgpack.decode(zlib.decompress(base64.b64decode(each.packed)), type=_Report)
            for before, numbers, after, index in report.series:
                held = series.setdefault((each.folder + before, numbers, after), set())
                held.add((report.holdings[index], each.draft))
        except (zlib.error, msgspec.DecodeError, IndexError) as error:
            raise ValueError(str(error)) from None
        if not each.draft:  # a model with tied embeddings may build a head that it never uses
            missing.update(name for name in report.missing if own_head or "head" not in name)
            if layers and report.layers:  # the engine's options can shorten a model on purpose
                layers = min(layers, report.layers)
    indexes: dict[frozenset[tuple[Holding, bool]], int] = {}
    keys: dict[str, tuple[int, ...]] = {}
    for (before, numbers, after), held in series.items():
        index = indexes.setdefault(frozenset(held), len(indexes))
        for name in (before if number < 0 else f"{before}{number}{after}" for number in numbers):
            keys[name] = (*keys.get(name, ()), index)
    groups = list(indexes)
    join = cache(lambda key: _join([each for index in key for each in groups[index]]))
    tensors = {name: join(key) for name, key in keys.items()}
    traced = {_layer(name) for name, each in tensors.items() if each.traced}
    gaps = sorted(_gaps(tensors, traced, missing, layers))
    return Coverage(_layout(tensors), _describe(gaps, tensors) if gaps else "")


def _join(held: Sequence[tuple[Holding, bool]]) -> _Tensor:
    first, own = held[0][0], [each for each, is_draft in held if not is_draft]
    parts, size = {part for each in own for part in each.parts}, prod(first.shape)
    count = size if any(each.opaque for each in own) else _count(parts)
    end = max((at + 1 + sum(stride * (length - 1) for stride, length in axes) for at, axes in parts), default=0)
    return _Tensor(
        first.shape,
        first.size_bytes,
        traced=any(each.traced for each in own),
        share=min(count / size, 1.0) if size else 1.0,
        lacks_only_end=count >= end,
        drafted=any(is_draft and (each.traced or each.opaque) for each, is_draft in held),
        causes=frozenset(cause for each, _ in held for cause in each.causes),
        reloaded_by=frozenset(cause for each, _ in held for cause in each.reloaded_by),
    )


def _count(parts: Iterable[Part]) -> int:
    """Return an upper bound of the elements in these parts. It is exact if they overlap only along their last axis."""
    ends: dict[object, int] = {}
    total = 0
    for offset, axes in sorted(parts):
        outer, (stride, size) = axes[:-1], axes[-1] if axes else (1, 1)
        first, phase = divmod(offset, stride)
        start = max(first, ends.get((outer, stride, phase), 0))
        end = ends[outer, stride, phase] = max(start, first + size)
        total += (end - start) * prod(length for _, length in outer)
    return total


def _gaps(
    tensors: Mapping[str, _Tensor], traced_layers: set[tuple[str, int]], missing: set[str], layers: int | None
) -> Iterator[str]:
    """Yield the weight matrices that the model needs, and that the ranks do not hold whole.

    A loader can keep a tensor where no trace sees it. An absent one therefore counts only if others of its kind are
    traced, or if its own parameter stays empty.
    """
    short = [name for name, each in tensors.items() if each.share < 1 and _is_weight(name, each)]
    if not short:
        return
    siblings = {(_EXPERT.sub("*", name), each.shape) for name, each in tensors.items() if each.traced}
    kinds = {(_ANY_NUMBER.sub("*", name), shape) for name, shape in siblings}
    decoder, unfed = _decoder(tensors, traced_layers, layers), set(map(_block, missing))
    with_experts = {_layer(name) for name, _ in siblings if "experts." in name and not re.search("shared|scale", name)}
    untraced = [name for name, each in tensors.items() if each.share and not each.traced]
    unfed -= set(map(_block, untraced))  # those may fill it, together with a tensor that the loader has put aside
    no_experts = {_layer(name)[1] for name in missing if ".experts." in name}
    no_experts -= {_layer(name)[1] for name in untraced if ".experts." in name}
    for name in short:
        tensor, layer = tensors[name], _layer(name)
        if tensor.traced:
            is_gap = not (tensor.lacks_only_end and tensor.share > 0.5 and _TABLE.search(name))  # a padded vocabulary
        elif (_EXPERT.sub("*", name), tensor.shape) in siblings:
            is_gap = True
        elif "scale" in name:
            is_gap = False
        elif _block(name) in unfed:
            is_gap = name in missing or layer in decoder
        else:
            lacks_experts = ".experts." in name and layer not in with_experts
            is_sure = (_ANY_NUMBER.sub("*", name), tensor.shape) in kinds or (lacks_experts and layer[1] in no_experts)
            is_gap = is_sure and layer in decoder and (lacks_experts or layer not in traced_layers)
        if is_gap:
            yield name


def _is_weight(name: str, tensor: _Tensor) -> bool:
    """Return False for vectors, loaded scales, position tables and non-decoder towers, which loaders may truncate."""
    is_matrix = sum(size > 1 for size in tensor.shape) > 1
    return is_matrix and not (
        ("scale" in name and tensor.traced) or _POSITIONS.search(name) or _BESIDE_DECODER.search(name)
    )


def _decoder(tensors: Mapping[str, _Tensor], traced: set[tuple[str, int]], layers: int | None) -> set[tuple[str, int]]:
    """Return the decoder's layers. If `layers` is unknown, stop at the last loaded one: later ones may be MTP's."""
    sizes: dict[str, int] = {}
    present, others = set(), set()
    for name, tensor in tensors.items():
        stack, number = layer = _layer(name)
        if number >= 0:
            present.add(layer)
            sizes[stack] = sizes.get(stack, 0) + tensor.traced * tensor.size_bytes
            if layer not in traced and _BESIDE_DECODER.search(name):
                others.add(layer)
    largest = max((each for each in sizes if not _BESIDE_DECODER.search(each)), key=sizes.__getitem__, default="")
    if layers is None or (largest, layers - 1) not in present:
        layers = 1 + max((number for stack, number in traced if stack == largest), default=-1)
    return {(stack, number) for stack, number in present - others if stack == largest and number < layers}


def _layer(name: str) -> tuple[str, int]:
    """Return the text before a name's first number, and that number or -1."""
    found = _ANY_NUMBER.search(name)
    return (name[: found.start()], int(found[0])) if found else (name, -1)


def _block(name: str) -> str:
    """Return the module around a projection, whose name stays the same when the engine fuses projections."""
    return name.rsplit(".", 2)[0]


def _describe(gaps: Sequence[str], tensors: Mapping[str, _Tensor]) -> str:
    share = tensors[gaps[0]].share
    text = f"no rank loads {f'{100 * (1 - share):.3g}% of ' if share else ''}{gaps[0]!r}"
    return text if len(gaps) == 1 else f"{text} (one of {len(gaps)} such tensors)"


def _layout(tensors: Mapping[str, _Tensor]) -> LayoutInfo:
    used = {name: each for name, each in tensors.items() if each.share or each.drafted or each.causes}
    unused = {name: each.size_bytes for name, each in tensors.items() if name not in used}
    cut = {name: round((1 - each.share) * each.size_bytes) for name, each in used.items() if 0 < each.share < 1}
    sizes = {name: each.size_bytes - cut.get(name, 0) for name, each in used.items()}
    causes = []
    for cause in sorted({cause for each in used.values() for cause in each.causes}):
        names = sorted(name for name, each in used.items() if cause in each.causes)
        reloaded = sum(sizes[name] for name, each in used.items() if cause in each.reloaded_by)
        example, size_bytes = max(names, key=sizes.__getitem__), sum(sizes[name] for name in names)
        causes.append(ReloadCause(*cause, example, len(names), size_bytes, reloaded))
    return LayoutInfo(
        patched_bytes=sum(sizes[name] for name, each in used.items() if not each.causes),
        total_bytes=sum(sizes.values()),
        causes=tuple(sorted(causes, key=lambda each: -each.reloaded_bytes)),
        unused=_patterns(unused, cut, used) if unused or cut else (),
        unused_bytes=sum(unused.values()) + sum(cut.values()),
    )


def _patterns(unused: Mapping[str, int], cut: Mapping[str, int], used: Iterable[str]) -> tuple[str, ...]:
    """Return name patterns of the outermost unused modules, largest first.

    A number becomes `*` unless that would match a used tensor.
    """
    busy: set[str] = set()
    for name in used:
        path = name
        while path and path not in busy:
            busy.add(path)
            path = path.rpartition(".")[0]
    busy_kinds = {_ANY_NUMBER.sub("*", path) for path in busy}
    sizes: dict[str, int] = {}
    for name, size_bytes in {**unused, **cut}.items():
        path = name
        while (parent := path.rpartition(".")[0]) and parent not in busy:
            path = parent
        kind = _ANY_NUMBER.sub("*", path)
        pattern = (path if kind in busy_kinds else kind) + ("" if path == name else ".*")
        pattern = f"{kind} (in part)" if name in cut else pattern
        sizes[pattern] = sizes.get(pattern, 0) + size_bytes
    return tuple(sorted(sizes, key=lambda pattern: (-sizes[pattern], pattern))[:_MAX_PATTERNS])
