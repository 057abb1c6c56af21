"""Run a recipe with the real tool. Any change to this file has all cached checkpoints written again."""

from __future__ import annotations

import copy
import tempfile
from importlib import import_module
from pathlib import Path
from typing import Any, Final
from unittest import mock

import torch
from llmcompressor import model_free_ptq, oneshot
from llmcompressor.entrypoints.model_free.spinquant import SpinQuantConverter
from llmcompressor.modifiers.gptq import GPTQModifier
from llmcompressor.modifiers.quantization import QuantizationModifier
from llmcompressor.modifiers.transform import AWQModifier, SmoothQuantModifier
from llmcompressor.utils import load_context
from modelopt.torch import export, quantization

from .recipes import MODELS, Recipe

_transformers: Final = import_module("transformers")
_IGNORED: Final = ["lm_head", "re:.*mlp.gate$"]
_TEXTS: Final = (
    "The river rises in the hills north of the town, and reaches the sea after about two hundred kilometres.",
    "def mean(values):\n    return sum(values) / len(values)\n\nWhat does this return for an empty list?",
)


def write(recipe: Recipe, folder: Path) -> None:
    """Write the BF16 model to `folder`/plain, and the tool's checkpoint of it to `folder`/served."""
    torch.manual_seed(0)
    if recipe.model in MODELS:
        model = _random_model(recipe.model)
        samples = list(torch.randint(model.config.vocab_size, (2, 1, 256)))
    else:
        model, tokenizer = _load(recipe.model), _transformers.AutoTokenizer.from_pretrained(recipe.model)
        samples = [tokenizer(text, return_tensors="pt").input_ids for text in _TEXTS]
        tokenizer.save_pretrained(folder / "plain")
    model.save_pretrained(folder / "plain")
    tool = {"llmcompressor": _llmcompressor, "model_free": _model_free, "modelopt": _modelopt}[recipe.tool]
    with tempfile.TemporaryDirectory() as scratch:
        source = _rotated(folder / "plain", scratch) if recipe.option.startswith("rotated") else str(folder / "plain")
        tool(recipe, source, str(folder / "served"), samples)


def _random_model(name: str) -> Any:
    """Return a model whose channels differ in size, as trained ones do. Otherwise there is nothing to smooth."""
    config = _transformers.AutoConfig.for_model(**MODELS[name])
    model = _transformers.AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16)
    for each in model.parameters():
        each.data *= (torch.randn(each.shape[-1]) * (0.7 if each.ndim == 1 else 0.2)).exp()
    return model


def _load(name: str) -> Any:
    return _transformers.AutoModelForCausalLM.from_pretrained(name, dtype=torch.bfloat16)


def _rotated(plain: Path, folder: str) -> str:
    """Copy a checkpoint with SpinQuant's rotations, of which its config.json then shows no sign."""
    convert = import_module("compressed_tensors.entrypoints.convert").convert_checkpoint
    convert(str(plain), folder, converter=SpinQuantConverter.from_pretrained(str(plain)), max_workers=1)
    return folder


def _llmcompressor(recipe: Recipe, plain: str, served: str, samples: list[torch.Tensor]) -> None:
    settings: dict[str, Any] = {"targets": "Linear", "scheme": recipe.preset, "ignore": _IGNORED}
    if recipe.option.endswith("kv"):
        settings["kv_cache_scheme"] = {"num_bits": 8, "type": "float", "strategy": "tensor"}
    steps = [(GPTQModifier if recipe.option == "gptq" else QuantizationModifier)(**settings)]
    if transform := {"smoothquant": SmoothQuantModifier, "awq": AWQModifier}.get(recipe.option):
        steps.insert(0, transform())
    with load_context():
        model = _load(plain)
    batches: Any = [{"input_ids": each, "attention_mask": torch.ones_like(each)} for each in samples]
    words = import_module("tokenizers")
    unused = _transformers.PreTrainedTokenizerFast(tokenizer_object=words.Tokenizer(words.models.WordLevel()))
    dataset = torch.utils.data.DataLoader(batches, batch_size=None)
    with mock.patch.object(torch.Tensor, "pin_memory", lambda tensor: tensor):  # AWQ pins memory even without a GPU
        oneshot(model=model, recipe=steps, processor=unused, dataset=dataset)
    model.save_pretrained(served)


def _model_free(recipe: Recipe, plain: str, served: str, _: list[torch.Tensor]) -> None:
    ignored = [*_IGNORED, "model.embed_tokens"]
    model_free_ptq(plain, served, recipe.preset, ignore=ignored, max_workers=1, device="cpu")


def _modelopt(recipe: Recipe, plain: str, served: str, samples: list[torch.Tensor]) -> None:
    config = copy.deepcopy(getattr(quantization, recipe.preset))
    if recipe.option.endswith("kv"):
        config["quant_cfg"] += quantization.FP8_KV_CFG["quant_cfg"]
    if recipe.option == "fp8_attention":
        config["quant_cfg"] += [
            {"quantizer_name": f"*self_attn*{each}_quantizer", "cfg": {"num_bits": (4, 3), "axis": None}}
            for each in ("weight", "input")
        ]
    with torch.no_grad():
        model = quantization.quantize(_load(plain), config, lambda model: [model(each) for each in samples])
        export.export_hf_checkpoint(model, export_dir=served)
