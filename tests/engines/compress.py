"""Write a model in FP8_DYNAMIC with compressed-tensors, as llmcompressor does. vLLM's Python has that library.

Usage: compress.py PLAIN FOLDER
"""

import sys

from compressed_tensors import ModelCompressor
from compressed_tensors.quantization import QuantizationConfig, apply_quantization_config
from compressed_tensors.quantization.utils import calculate_qparams
from transformers import AutoModelForCausalLM, AutoTokenizer

plain, folder = sys.argv[1:]
model = AutoModelForCausalLM.from_pretrained(plain).requires_grad_(False)
apply_quantization_config(model, QuantizationConfig(config_groups={"FP8_DYNAMIC": ["Linear"]}, ignore=["lm_head"]))
for module in model.modules():
    if scheme := getattr(module, "quantization_scheme", None):
        module.weight_scale.copy_(calculate_qparams(*module.weight.aminmax(dim=1, keepdim=True), scheme.weights)[0])
compressor = ModelCompressor.from_pretrained_model(model)
compressor.compress_model(model)
model.save_pretrained(folder)
compressor.update_config(folder)
AutoTokenizer.from_pretrained(plain).save_pretrained(folder)
