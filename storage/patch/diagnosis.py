"""Explain an unusually large incremental patch: which files it comes from, and the likely cause."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping
from typing import Final

from ...protocol.dtypes import Kind
from ...protocol.wire.layout import File, Layout, match_regions
from ..checkpoint.file_kinds import OPTIMIZER_STATE, is_weights, matches
from ..checkpoint.match_keys import has_ambiguous_tensors

LARGE_SHARE: Final = 0.05
"""A patch above this share of the checkpoint is explained. An RL step in BF16 takes about 0.5%."""

_MIN_PATCH_BYTES: Final = 64 * 1024
_MIN_FILE_BYTES: Final = 1024
_MIN_CAUSE_SHARE: Final = 0.1
_NAMED_FILES: Final = 4
_SCALES: Final = ("_scale_inv", "weight_scale", "scales", ".w1.scale")


def explain_large_patch(old: Layout, new: Layout, file_bytes: Mapping[int, int], damaged_blocks: int = 0) -> list[str]:
    """Return one warning per main cause, or none for an ordinary patch.

    `file_bytes` maps file numbers of `new` to their bytes in the patch. `damaged_blocks` of `old` were sent in full.
    """
    total = sum(file_bytes.values())
    if total < max(LARGE_SHARE * new.size, _MIN_PATCH_BYTES):
        return []
    unmatched: Counter[int] = Counter()
    for placed, match in zip(new.placed(), match_regions(old, new), strict=True):
        unmatched[placed.file] += placed.region.size if match < 0 else 0
    otherwise = "many values changed, as after a high learning rate, many optimizer steps or a different run"
    if damaged_blocks:
        otherwise = f"{damaged_blocks} blocks of the previous version were damaged on this node and were sent in full"
    elif old != new and has_ambiguous_tensors(new):
        otherwise = "tensor names repeat across files; upgrade all nodes so that each is matched within its own file"
    elif (quantized := _quantized_files(new)) and _quantized_files(old) not in ([], quantized):
        otherwise = (
            "the weights were requantized, with other scales or rounding than those of the previous version's "
            "quantizer, which costs one large patch"
        )
    elif quantized:
        otherwise += ", or when weights are requantized with other scales"
    causes: defaultdict[str, Counter[str]] = defaultdict(Counter)
    for number, size in file_bytes.items():
        file = new.files[number]
        if size > max(LARGE_SHARE * file.size, _MIN_FILE_BYTES):
            causes[_cause(file, size, unmatched[number]) or otherwise][file.path] = size
    return [
        f"the patch is {total / new.size:.0%} of the checkpoint, and {files.total() / total:.0%} of it comes from "
        f"{_names(files)}. Likely cause: {cause}"
        for cause, files in sorted(causes.items(), key=lambda each: -each[1].total())
        if files.total() >= _MIN_CAUSE_SHARE * total
    ]


def _quantized_files(layout: Layout) -> list[File]:
    """Return the files that hold scales of weights. One quantizer lays them out alike at each step."""
    return [file for file in layout.files if any(region.name.endswith(_SCALES) for region in file.regions)]


def _cause(file: File, patch_bytes: int, unmatched_bytes: int) -> str | None:
    moments = sum(region.size for region in file.regions if "exp_avg" in region.name)
    if matches(file.path, OPTIMIZER_STATE) or 2 * moments > patch_bytes:
        return "optimizer state, which changes everywhere at each step; leave it out with --weights-only or --exclude"
    if 2 * unmatched_bytes > patch_bytes:
        if len(file.regions) > 1:
            return "unmatched tensors, sent in full because they are new or changed their name, dtype or size"
        advice = "; save weights as safetensors, GGUF or with torch.save" if is_weights(file.path) else ""
        return f"unmatched files, sent in full because they are new or changed their size{advice}"
    if sum(region.size for region in file.regions if region.kind in (Kind.F32, Kind.F64)) > patch_bytes:
        return "FP32 master weights, whose low bits change at each step; publish the served dtype (--dtype bfloat16)"
    return None


def _names(files: Counter[str]) -> str:
    named = ", ".join(path for path, _ in files.most_common(_NAMED_FILES))
    return named if len(files) <= _NAMED_FILES else f"{named} and {len(files) - _NAMED_FILES} more"
