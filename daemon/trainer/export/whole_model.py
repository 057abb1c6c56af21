"""Build a model without weights, so that a rank which holds only a part can plan the FP8 layers of the whole."""

from __future__ import annotations

import copy
import importlib
import json
from collections.abc import Callable
from dataclasses import replace
from math import prod
from typing import Any

import torch

from ....protocol.dtypes import FLOAT_BYTES
from ...errors import BadInputError
from ..layout_check import Known
from ..tensors.arrays import Spec
from ..tensors.description import Export, Group


def whole_model(
    model: Any, export: Export, plan: Callable[[Any], Export], config: bytes, base: Known
) -> tuple[Export, Any]:
    """Return the export of the whole model that `export` is a part of, and that model. Raises BadInputError.

    `model` is a transformers model, which may be a pipeline stage, or None for a mapping. A mapping's model is the one
    that `config` describes, with the other tensors of the `base` checkpoint. `plan` makes a model's export.
    """
    try:
        with torch.device("meta"):
            empty = _from_config(json.loads(config)) if model is None else type(model)(copy.deepcopy(model.config))
    except Exception as error:  # a model's own code may raise anything
        if model is not None:
            return export, model
        raise BadInputError(
            f"fp8_block cannot tell which layers to quantize, because transformers cannot build the model in the "
            f"config.json of side_files: {error!r}",
            remedy="pass as side_files a checkpoint with weights in FP8 blocks of this size, or upgrade transformers",
        ) from error
    empty._weight_conversions = getattr(model, "_weight_conversions", None)  # noqa: SLF001
    for name in getattr(empty, "all_tied_weights_keys", None) or ():  # without data, a tie cannot be detected later
        path, _, key = name.rpartition(".")
        setattr(empty.get_submodule(path), key, None)
    whole = plan(empty)
    if model is not None and whole.specs.keys() <= export.specs.keys():
        return export, model
    # A mapping's extra layers, such as those for multi-token prediction, come unquantized unless it shows otherwise.
    stored = {name: Spec("BF16", shape, 2 * prod(shape), 2) for name, (_, shape) in base.items() if model is None}
    others = {name: spec for name, spec in {**stored, **export.specs}.items() if name not in whole.specs}
    groups = [Group({}, [name], lambda _: ()) for name, spec in others.items() if spec.dtype in FLOAT_BYTES]
    return replace(whole, groups=[*whole.groups, *groups], specs={**whole.specs, **others}), empty


def _from_config(settings: dict[str, Any]) -> Any:
    transformers = importlib.import_module("transformers")
    settings.pop("quantization_config", None)  # it describes the base's files, and the trainer has 16 bits or more
    classes = [
        getattr(transformers, each) for each in settings.get("architectures") or () if hasattr(transformers, each)
    ]
    kind = settings.pop("model_type", "")
    if kind in transformers.CONFIG_MAPPING:
        config = transformers.CONFIG_MAPPING[kind].from_dict(settings | {"model_type": kind})
    elif classes:  # Kimi K2 has a type of its own for DeepSeek's class
        config = classes[0].config_class.from_dict(settings)
    else:
        raise LookupError(f"it knows neither the type {kind!r} nor the architecture")
    return classes[0](config) if classes else transformers.AutoModelForCausalLM.from_config(config)
