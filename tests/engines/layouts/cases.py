"""The formats, GPUs and options whose weight layouts are tested."""

from typing import NamedTuple

GPUS = ("a100", "h100", "b200", "mi300")
FORMATS = {
    "bf16": "BF16",
    "fp8_rounded": "Block FP8, our power-of-two scales",
    "fp8_ceil": "Block FP8, another tool's power-of-two scales",
    "fp8": "Block FP8, free scales",
    "fp8_channel": "FP8 per channel",
    "fp8_tensor_like": "FP8 per tensor",
    "mxfp8": "MXFP8",
    "mxfp8_modelopt": "MXFP8 of ModelOpt",
    "mxfp4": "MXFP4",
    "mxfp4_stacked": "MXFP4 of gpt-oss",
    "nvfp4": "NVFP4 of ModelOpt",
    "nvfp4_llmcompressor": "NVFP4 of llmcompressor",
    "nvfp4_compressed": "NVFP4A16",
    "int4": "INT4, groups of 32",
    "int4_128": "INT4, groups of 128",
}
"""The rows of the manual's table."""
DENSE, MOE = "qwen3", "qwen3_moe"


class Case(NamedTuple):
    engine: str
    format: str
    """A format that `checkpoints.write_versions` knows."""
    gpu: str = "h100"
    family: str = MOE
    flags: str = ""
    """What the user adds to the engine's command: `--option=value` and `VARIABLE=value`, with spaces between them."""
    dispatcher: str = ""
    """The all-to-all backend. It dispatches tokens before each command, and between the passes of a probe."""

    @property
    def name(self):
        return " ".join(filter(None, self))

    @property
    def stream(self):
        return f"{self.family}-{self.format}"

    @property
    def arguments(self):
        return [word for word in self.flags.split() if word.startswith("-")]

    @property
    def environment(self):
        return dict(word.split("=", 1) for word in self.flags.split() if not word.startswith("-"))


def defaults(engine):
    """Return the cells of the manual's table: each format on each GPU, dense and MoE, with no flag."""
    return [
        Case(engine, each, gpu, family)
        for gpu in GPUS
        for each in FORMATS
        if each != {"vllm": "mxfp8", "sglang": "mxfp8_modelopt"}[engine]  # each gets its usual names for the scales
        for family in (("gpt_oss",) if each == "mxfp4_stacked" else (DENSE, MOE))
    ]
