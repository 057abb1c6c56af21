"""Give each version the tensors and the configuration of the quantized checkpoint that engines serve.

That checkpoint is the *reference*. A version takes from it only what training does not produce: calibrated scales, and
draft layers or encoders that the trainer lacks. Every other tensor must come from the trainer.
"""

from __future__ import annotations

import fnmatch
import hashlib
import json
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final

from ....protocol.dtypes import FLOAT_BYTES
from ....storage.checkpoint.lost_tensors import counted
from ...errors import BadInputError
from ..errors import BadTensorError
from ..layout_check import Known, known_of
from ..quantization.basis import BasisCheck
from ..quantization.quantizer import Quantizer
from ..quantization.rearrangement import ServedNames, rearranged, unsplit
from ..quantization.recognition import CALIBRATED, Recognition, UnknownFormatError
from ..quantization.scaling import Scaling
from ..quantization.served import ServedTensors
from ..tensors.arrays import Cast, Raw, Spec
from ..tensors.description import METADATA, Export, Group
from ..tensors.stored import read, stored_in
from . import chat_templates
from .base import read_base
from .layers import ENCODER, is_draft
from .precision import choose_cast, is_auto, main_dtype
from .side_files import CONFIG, local_copy

_MODELOPT: Final = "hf_quant_config.json"
_HEAD: Final = re.compile(r"(.+\.)?lm_head\.weight")
_FREQUENCIES: Final = re.compile(r"\.inv_freq$")
_UNTRAINED: Final = re.compile(f"{CALIBRATED.pattern}|{_FREQUENCIES.pattern}")
_PROJECTOR: Final = re.compile(r"(mm|modal)_projector")
_INCIDENTAL: Final = re.compile(r"^_|dtype|quantiz|version|architectures|auto_map|use_cache|dropout|_token_id|tie_word")
"""Matches the config.json settings that may differ on the trainer without changing the model's output."""
_SAMPLE_BYTES: Final = 1024


class Reference:
    """A quantized checkpoint. Its headers, small tensors and side files are read once. Raises BadInputError.

    Args:
        name: Its directory, or the ID of a cached Hugging Face model.

    Attributes:
        served: The dtype and shape of each tensor that a trainer supplies, before quantization.
        files: The configuration, tokenizer and other side files.
        scaling: How the scales are chosen. It must follow the stream before each publish.
    """

    CONFIGS: Final = frozenset({CONFIG, _MODELOPT})
    """The files that describe the format, which are always the reference's."""

    def __init__(self, name: str | os.PathLike[str]) -> None:
        if (directory := local_copy(str(name)) if str(name) else None) is None:
            raise BadInputError(
                f"cannot quantize like {str(name)!r}: there is no such directory or downloaded model",
                remedy="give the directory of the quantized checkpoint that the engines serve",
            )
        self.directory = directory.resolve()
        base = read_base(self.directory, everything=True)
        self.files = dict(base.files)
        left_out = list(base.left_out)
        self._warnings = [f"the version lacks {counted(left_out, 'file')} of {self.directory}"] if left_out else []
        self._stored = stored_in(dict.fromkeys(base.paths.values()))
        self._held = ServedTensors(self._stored)
        try:
            self._config, scheme = self._settings()
            found = Recognition(self._stored, scheme)
        except UnknownFormatError as error:
            raise UnknownFormatError(f"cannot quantize like {self.directory}: {error.detail}") from None
        except (ValueError, TypeError, AttributeError) as error:
            files = " or ".join(sorted(self.CONFIGS & self.files.keys()))
            raise BadInputError(
                f"cannot quantize like {self.directory}: its {files} is not valid: {error}", remedy="correct the file"
            ) from None
        self._weights = found.weights
        if not self._weights:
            raise UnknownFormatError(f"cannot quantize like {self.directory}: it has no quantized weight")
        self.scaling = Scaling(self._weights, self._stored, found.joined)
        self._storing = {name: list(each.specs(found.shapes[name])) for name, each in found.weights.items()}
        quantized = {key for keys in self._storing.values() for key in keys}
        plain = known_of({name: each.spec for name, each in self._stored.items() if name not in quantized})
        self._dtype = main_dtype(plain) or "BF16"
        self.served: Known = {**plain, **{name: (self._dtype, shape) for name, shape in found.shapes.items()}}
        self._names = ServedNames(self.served, str(self._config.get("model_type")))
        # A tensor under another name keeps its dtype until it has been renamed.
        self._cast = replace(choose_cast("auto", (), self.served), dtype=None, is_exact=True)
        self._heads = frozenset(filter(_HEAD.fullmatch, plain if ties_head(self._config) else ()))
        self._optional = [name for name in self.served if self._is_optional(name)]
        self.basis = BasisCheck(self.directory, self._stored, self._weights, self.served, self._optional)
        absent = {*self._optional, *self._heads}
        self._required = frozenset(self._storing.get(name, [name])[0] for name in self.served if name not in absent)
        copied = {key: self._stored[key] for name in self._optional for key in self._storing.get(name, [name])}
        samples = (each.data for _, each in sorted(read(copied, _SAMPLE_BYTES).items()))
        self._identity = hashlib.sha256(b"".join((found.identity(), self.files[CONFIG], *samples))).digest()

    def cast(self, dtype: Any, keep: Sequence[str]) -> Cast:
        """Return the cast to the reference's dtypes. Raises BadInputError if `dtype` or `keep` contradicts them."""
        if dtype is not None and not is_auto(dtype) and Cast(dtype).name != self._dtype:
            raise BadInputError(
                f"dtype={dtype!r} contradicts {self.directory}, whose unquantized tensors are {self._dtype}",
                remedy="leave the dtype out",
            )
        cast = replace(self._cast, keep=(keep,) if isinstance(keep, str) else tuple(keep))
        if kept := [name for pattern in cast.keep for name in fnmatch.filter(self._weights, pattern)]:
            raise BadInputError(
                f"the keep argument excludes {counted(kept)} that {self.directory} quantizes",
                remedy="narrow the pattern, or name a checkpoint that leaves them unquantized",
            )
        return cast

    def side_files(self, own: Mapping[str, bytes]) -> dict[str, bytes]:
        """Return the reference's side files, with `own` in place of all but those that describe the format."""
        own = {path: data for path, data in own.items() if path not in self.CONFIGS}
        try:
            return chat_templates.merged(self.files, own, is_processor=bool(chat_templates.processor_templates(own)))
        except (ValueError, TypeError) as error:
            raise BadInputError(f"a tokenizer's configuration is not valid: {error}", remedy="correct it") from None

    def compare(self, config: Mapping[str, Any]) -> list[str]:
        """Return a warning if the trainer's configuration differs. Raises BadTensorError if its layers do."""
        tables = (config, self._config), (config.get("text_config") or {}, self._config.get("text_config") or {})
        differing = {
            key: f"{key} is {ours[key]} instead of {theirs[key]}"
            for ours, theirs in (map(_with_rope, pair) for pair in tables)
            for key in sorted(ours.keys() & theirs.keys())
            if not key.endswith("_config") and not _INCIDENTAL.search(key) and _differs(ours[key], theirs[key])
        }
        if "num_hidden_layers" in differing:
            raise BadTensorError(
                f"the model does not match {self.directory}: its {differing['num_hidden_layers']}",
                remedy="name a quantized checkpoint of this model",
            )
        problem = f"engines use the {CONFIG} of {self.directory}, but in the trainer's, "
        return [problem + ", and ".join(differing.values())] if differing else []

    def applied_to(self, export: Export, *, is_tied: bool | None = None) -> Export:
        """Return the quantized view of an export that was planned with `cast`. Raises BadTensorError.

        If the export has side files, they must come from `side_files`. `is_tied` says whether the trainer's head is a
        copy of its embeddings, if that is known.
        """
        view = self._view(export, is_tied=is_tied)
        return self._view(export, is_tied=is_tied) if self.scaling.recognize(view) else view

    def _view(self, export: Export, *, is_tied: bool | None) -> Export:
        export = export if export.specs.keys() <= self.served.keys() else unsplit(export, self.served)
        scaling = self.scaling
        changes = self._names.changes(export.specs, lambda name: not _UNTRAINED.search(name))
        unplaced = [name for name, parts in changes.items() if not parts]
        heads = list(filter(_HEAD.fullmatch, unplaced))
        ignored = {*filter(_FREQUENCIES.search, unplaced), *(heads if is_tied else ())}
        dropped = [name for name in unplaced if name not in ignored]
        source = rearranged(export, changes) if changes else export
        if is_tied is False and (heads or not self._heads.isdisjoint(source.specs)):
            raise BadTensorError(
                f"the model has a head of its own, but engines take that of {self.directory} from the embeddings",
                remedy="name a quantized checkpoint whose head is not tied",
            )
        unknown = [name for name in dropped if name not in heads and not self._is_optional(name)]
        self._check({**export.specs, **source.specs}, unknown)
        view = Quantizer(
            source, scaling.weights, self._required, self._identity + scaling.identity, self._held, self.basis
        ).view()
        lacking = [name for name in self._optional if name not in source.specs]
        carried = [key for name in lacking for key in self._storing.get(name, [name])]
        groups = [Group({}, [name], partial(self._carry, name)) for name in carried]
        files = dict(export.side_files or self.files)
        specs = {**view.specs, **{name: self._stored[name].spec for name in carried}}
        return replace(
            view,
            groups=[*view.groups, *groups],
            specs=specs,
            cast=Cast(
                per_tensor={name: spec.dtype for name, spec in specs.items() if spec.dtype in FLOAT_BYTES},
                is_exact=True,
            ),
            warnings=[*export.warnings, *self._warnings, *scaling.warnings],
            metadata={**METADATA, **scaling.rule.metadata},
            side_files=files,
            omitted=self._heads | ignored | set(heads),
            carried=tuple(name for name in carried if not _UNTRAINED.search(name)),
            dropped=tuple(dropped),
        )

    def _settings(self) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return the config.json and its `quantization_config`. Older ModelOpt releases keep that in another file."""
        if not self._stored or CONFIG not in self.files:
            raise BadInputError(
                f"cannot quantize like {self.directory}: it lacks {CONFIG if self._stored else 'safetensors weights'}",
                remedy="give a complete copy of the checkpoint that the engines serve",
            )
        config = json.loads(self.files[CONFIG])
        scheme = config.get("quantization_config") or (config.get("text_config") or {}).get("quantization_config")
        scheme = scheme or config.get("compression_config")  # its name in early releases of compressed-tensors
        if not scheme and _MODELOPT not in self.files:
            raise BadInputError(
                f"cannot quantize like {self.directory}: its {CONFIG} has no quantization_config",
                remedy="name a quantized checkpoint, or publish without quantization",
            )
        scheme = {**json.loads(self.files.get(_MODELOPT, b"{}")), **(scheme or {})}
        is_modelopt = _MODELOPT in self.files or not scheme.keys().isdisjoint(("quant_algo", "quantization"))
        return config, {"quant_method": "modelopt" if is_modelopt else "an unnamed method", **scheme}

    def _is_optional(self, name: str) -> bool:
        return is_draft(name, self._config) or any(each.search(name) for each in (ENCODER, _PROJECTOR, _UNTRAINED))

    def _check(self, specs: Mapping[str, Spec], unknown: list[str]) -> None:
        is_packed = any(name in self._weights and spec.dtype not in FLOAT_BYTES for name, spec in specs.items())
        if is_packed or any(name in self._stored and specs[name].dtype not in FLOAT_BYTES for name in unknown):
            raise BadTensorError(
                "the weights are quantized already", remedy="publish them as they are, or pass unquantized ones"
            )
        if scales := [name for name in unknown if name in self._stored]:
            raise BadTensorError(
                f"the model has scales of its own, as for quantization-aware training: {counted(scales)}",
                remedy="pass a mapping without them, or compress the model and publish the result as it is",
            )
        if separate := list(filter(self._names.is_stacked, unknown)):
            raise BadTensorError(
                f"{self.directory} stacks its experts, but the trainer has them one by one: {counted(separate)}",
                remedy="pass the transformers model or its stacked tensors, or name a checkpoint with separate experts",
            )
        remedy = "name a quantized checkpoint of this model, and pass the tensors under its names"
        if unknown:
            raise BadTensorError(f"{self.directory} has no counterpart of {counted(unknown)}", remedy=remedy)
        for name, spec in specs.items():
            if name in self.served and spec.shape != (shape := self.served[name][1]):
                raise BadTensorError(
                    f"tensor {name!r} has the shape {list(spec.shape)}, but {list(shape)} in {self.directory}",
                    remedy=remedy,
                )

    def _carry(self, name: str, _: Mapping[str, Any]) -> Iterator[tuple[str, Raw]]:
        yield name, self._held.tensor(name)


def _with_rope(table: Mapping[str, Any]) -> dict[str, Any]:
    """Return settings whose position encoding is spelled as in transformers 5."""
    keys = "rope_theta", "rope_scaling", "rope_parameters"
    is_per_layer = any(isinstance(each, dict) for each in (table.get("rope_parameters") or {}).values())
    if is_per_layer or not any(table.get(key) for key in keys):
        return dict(table)
    rope = {"rope_theta": table.get("rope_theta"), **(table.get("rope_scaling") or table.get("rope_parameters") or {})}
    kind = rope.pop("type", "default")
    rope["rope_type"] = rope.get("rope_type", kind).replace("mrope", "default")
    return {key: each for key, each in table.items() if key not in keys} | {"rope_parameters": rope}


def _differs(ours: Any, theirs: Any) -> bool:
    """Return whether two settings differ. Missing values are ignored, because releases fill in different defaults."""
    if isinstance(ours, dict) and isinstance(theirs, dict):
        return any(_differs(ours[key], theirs[key]) for key in ours.keys() & theirs.keys())
    return None not in (ours, theirs) and (list(ours) if isinstance(ours, tuple) else ours) != theirs


def ties_head(config: Mapping[str, Any]) -> bool | None:
    """Return whether a config.json ties the head to the embeddings, or None if it does not say."""
    said = config.get("tie_word_embeddings", (config.get("text_config") or {}).get("tie_word_embeddings"))
    return None if said is None else bool(said)
