"""Define the engine settings that a trainer can declare, and how vLLM and SGLang spell them.

Invariant: every value is a boolean, a bounded number, or one of the words in this file. A host checks that again when
it decodes a declaration, so no text of a publisher reaches an engine's command line or environment.
"""

import json
import re
import shlex
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import lru_cache
from typing import Annotated, Any, Final, Literal, get_args, get_type_hints

import msgspec

from ..errors import BadInputError
from .public_paths import use_public_paths
from .schemas import PublishResult

Value = bool | int | float | str
_Tokens = Annotated[int, msgspec.Meta(ge=1, le=2**31 - 1)]
_Scale = Annotated[float, msgspec.Meta(gt=0, le=1e15)]
_Dtype = Literal["bfloat16", "float16", "float32"]
_NOT_CARRIED: Final = (
    "the engine settings were not declared, because this node's daemon or the head runs 0.4.0 or older: "
    "upgrade it, or give each host's engine the flags yourself"
)


class EngineSettings(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The settings of an engine that change its results. None leaves one to the host. Raises BadInputError."""

    logprobs_mode: Literal["raw_logprobs", "processed_logprobs", "raw_logits", "processed_logits"] | None = None
    max_logprobs: Annotated[int, msgspec.Meta(ge=-1, le=2**31 - 1)] | None = None
    sampling_defaults: Literal["engine", "model"] | None = None
    dtype: _Dtype | None = None
    max_model_len: _Tokens | None = None
    fp32_head: bool | None = None
    fp32_router: bool | None = None
    kv_cache_dtype: Literal["auto", "bfloat16", "float16", "fp8_e4m3", "fp8_e5m2", "fp8_ds_mla", "nvfp4"] | None = None
    mamba_state_dtype: _Dtype | None = None
    model_impl: Literal["native", "transformers"] | None = None
    language_model_only: bool | None = None
    routed_experts: bool | None = None
    indexer_topk: bool | None = None
    sampling_mask: bool | None = None
    deterministic: bool | None = None
    matmul_fallback: bool | None = None
    deep_gemm: bool | None = None
    strict_tool_calling: bool | None = None
    rope_type: Literal["default", "linear", "dynamic", "yarn"] | None = None
    rope_factor: _Scale | None = None
    rope_original_len: _Tokens | None = None
    rope_theta: _Scale | None = None

    def __post_init__(self) -> None:
        for name, value in self.given().items():
            if problem := problem_with(name, value):
                raise BadInputError(problem)

    @classmethod
    def of(cls, settings: "EngineSettings | Mapping[str, Any]") -> "EngineSettings":
        """Return the settings with these names and values. Raises BadInputError."""
        if isinstance(settings, EngineSettings):
            return settings
        if not hasattr(settings, "keys"):
            raise BadInputError(f"the engine settings {settings!r} are not a mapping of names to values")
        if unknown := [name for name in settings if name not in SETTINGS]:
            raise BadInputError(problem_with(unknown[0], None))
        return cls(**{name: canonical(settings[name]) for name in settings})

    def given(self) -> dict[str, Value]:
        """Return the settings that are not None."""
        return {name: value for name, value in msgspec.structs.asdict(self).items() if value is not None}

    def contradicted_by(self, actual: Mapping[str, Value]) -> list[str]:
        """Return the names of the settings that an engine's values do not satisfy. Those that it lacks pass."""
        given = self.given().items()
        return [name for name, value in given if name in actual and not SETTINGS[name].accepts(value, actual[name])]


class Rule(Enum):
    """How an engine's value must compare with the declared one."""

    EQUAL = auto()
    AT_LEAST = auto()  # True is more than False, and -1 means no limit


@dataclass(frozen=True)
class Spelling:
    """An engine's option or environment variable. An option for a boolean is a switch, unless it has `words`."""

    name: str
    default: Value | None = None
    """The value without the option, in our terms. None if that depends on the model."""
    words: Mapping[Value, str | None] = field(default_factory=dict)
    """The engine's word for each value that it spells differently, or None if no word gives that value."""
    path: tuple[str, ...] = ()
    """The keys that lead to the value, if the option takes JSON."""

    @property
    def is_variable(self) -> bool:
        """Whether it is an environment variable."""
        return not self.name.startswith("--")

    @property
    def keyword(self) -> str:
        """The option's name in the engine's Python API."""
        return self.name.removeprefix("--").replace("-", "_")

    def written(self, value: Value) -> Any:
        """Return a value in the engine's form: a scalar, nested dictionaries for JSON, or None to omit the option."""
        word: Any = self.words.get(value, value)
        if word is None or (word is False and not self.is_variable):
            return None
        for key in reversed(self.path):
            word = {key: word}
        return str(int(word)) if self.is_variable and isinstance(word, bool) else word

    def read(self, found: Any) -> Value | None:
        """Translate the value of the engine's option into our terms."""
        for key in self.path:
            found = overrides_in(found).get(key)
        if found is None:
            return self.default
        if self.is_variable:
            is_on = str(found).lower() in {"1", "true", "yes", "y"}
            found = str(int(is_on)) if self.words else is_on
        found = canonical(found)
        other = False if True in self.words else found
        value: Value = next((value for value, word in self.words.items() if word == found), other)
        return value


@dataclass(frozen=True)
class Setting:
    """One row of the table. A setting does not apply to an engine that has no spelling for it."""

    vllm: Spelling | None
    sglang: Spelling | None
    rule: Rule = Rule.EQUAL

    def on(self, engine: str) -> Spelling | None:
        """Return the spelling for "vllm" or "sglang"."""
        return {"vllm": self.vllm, "sglang": self.sglang}.get(engine)

    def accepts(self, declared: Value, actual: Value) -> bool:
        """Return whether an engine's value satisfies the declared one."""
        if self.rule is Rule.AT_LEAST and isinstance(declared, int) and isinstance(actual, int):
            return actual == -1 or 0 <= declared <= actual
        return declared == actual


OVERRIDES: Final = {"vllm": "--hf-overrides", "sglang": "--json-model-override-args"}
"""Each engine's option that overrides entries of config.json."""


def _rope(key: str) -> Setting:
    vllm, sglang = (
        Spelling(option, "unset", {"unset": None}, ("rope_parameters", key)) for option in OVERRIDES.values()
    )
    return Setting(vllm, sglang)


def _fp32(key: str) -> Spelling:
    return Spelling(OVERRIDES["vllm"], False, {True: "float32"}, (key,))


SETTINGS: Final[Mapping[str, Setting]] = {
    "logprobs_mode": Setting(
        Spelling("--logprobs-mode", "raw_logprobs"),
        Spelling(
            "SGLANG_RETURN_ORIGINAL_LOGPROB",
            "processed_logprobs",
            {"raw_logprobs": "1", "processed_logprobs": "0", "raw_logits": None, "processed_logits": None},
        ),
    ),
    "max_logprobs": Setting(Spelling("--max-logprobs", 20), None, Rule.AT_LEAST),
    "sampling_defaults": Setting(
        Spelling("--generation-config", "model", {"engine": "vllm", "model": "auto"}),
        Spelling("--sampling-defaults", "model", {"engine": "openai"}),
    ),
    "dtype": Setting(Spelling("--dtype"), Spelling("--dtype")),
    "max_model_len": Setting(Spelling("--max-model-len"), Spelling("--context-length"), Rule.AT_LEAST),
    "fp32_head": Setting(_fp32("head_dtype"), Spelling("--enable-fp32-lm-head", False)),
    "fp32_router": Setting(_fp32("moe_router_dtype"), None),
    "kv_cache_dtype": Setting(
        Spelling("--kv-cache-dtype", "auto"),
        Spelling("--kv-cache-dtype", "auto", {"float16": None, "fp8_ds_mla": None}),
    ),
    "mamba_state_dtype": Setting(Spelling("--mamba-ssm-cache-dtype", "auto"), Spelling("--mamba-ssm-dtype", "auto")),
    "model_impl": Setting(
        Spelling("--model-impl", None, {"native": "vllm"}), Spelling("--model-impl", None, {"native": "sglang"})
    ),
    "language_model_only": Setting(Spelling("--language-model-only", False), Spelling("--language-model-only", False)),
    "routed_experts": Setting(
        Spelling("--enable-return-routed-experts", False),
        Spelling("--enable-return-routed-experts", False),
        Rule.AT_LEAST,
    ),
    "indexer_topk": Setting(None, Spelling("--enable-return-indexer-topk", False), Rule.AT_LEAST),
    "sampling_mask": Setting(Spelling("--return-sampling-mask", False), None, Rule.AT_LEAST),
    "deterministic": Setting(
        Spelling("VLLM_BATCH_INVARIANT", False), Spelling("--enable-deterministic-inference", False)
    ),
    "matmul_fallback": Setting(None, Spelling("SGLANG_BATCH_INVARIANT_OPS_ENABLE_MM_FALLBACK_VARIANT", False)),
    "deep_gemm": Setting(Spelling("VLLM_USE_DEEP_GEMM", True), Spelling("SGLANG_ENABLE_JIT_DEEPGEMM", True)),
    "strict_tool_calling": Setting(Spelling("VLLM_ENFORCE_STRICT_TOOL_CALLING", True), None),
    "rope_type": _rope("rope_type"),
    "rope_factor": _rope("factor"),
    "rope_original_len": _rope("original_max_position_embeddings"),
    "rope_theta": _rope("rope_theta"),
}
_TYPES: Final = get_type_hints(EngineSettings, include_extras=True)
_SYNONYMS: Final = {
    **dict.fromkeys(("half", "fp16"), "float16"),
    **dict.fromkeys(("float", "fp32"), "float32"),
    "bf16": "bfloat16",
    "fp8": "fp8_e4m3",
}


def canonical(value: Any) -> Any:
    """Return a value with our word in place of a synonym or a torch dtype."""
    if value is None or isinstance(value, int | float):
        return value
    word = str(value).removeprefix("torch.")
    return _SYNONYMS.get(word, word)


def choices_of(name: str) -> list[str]:
    """Return the words that a setting takes. A number or a boolean has none."""
    return [each for each in get_args(get_args(_TYPES[name])[0]) if isinstance(each, str)]


def problem_with(name: str, value: object) -> str:
    """Return why a setting cannot be declared with this value, or ""."""
    if name not in _TYPES:
        return f"{name!r} is not an engine setting that a stream can carry; those are {', '.join(_TYPES)}"
    try:
        msgspec.convert(value, _TYPES[name])
    except msgspec.ValidationError as error:
        why = f"choose from {', '.join(choices)}" if (choices := choices_of(name)) else str(error)
        return f"the engine setting {name} cannot be {value!r}: {why}"
    return ""


def overrides_in(value: Any) -> dict[str, Any]:
    """Return the entries of a mapping or a JSON object, with today's names for RoPE. Anything else has none."""
    try:
        value = json.loads(value) if isinstance(value, str) else value
    except ValueError:
        return {}
    renamed = {"rope_scaling": "rope_parameters", "type": "rope_type"}
    return {renamed.get(key) or key: each for key, each in value.items()} if isinstance(value, Mapping) else {}


def read_options(engine: str, options: Mapping[str, Any]) -> dict[str, Value]:
    """Translate an engine's keyword arguments and environment variables. The values need not be declarable."""
    spellings = ((name, setting.on(engine)) for name, setting in SETTINGS.items())
    found = {name: each.read(options[each.keyword]) for name, each in spellings if each and each.keyword in options}
    return {name: value for name, value in found.items() if value is not None}


def flag_of(engine: str, name: str, value: Value) -> str:
    """Return, for a message, how an engine gets a value: "--dtype float16", "NAME=1" or "no --some-switch"."""
    spelling = SETTINGS[name].on(engine) if name in SETTINGS else None
    if spelling is None:
        return f"{name}={value}"
    if (word := spelling.written(value)) is None:
        if value != spelling.default:
            return f"{name}={value}, which {engine} does not offer"
        return f"no {spelling.path[-1]} in {spelling.name}" if spelling.path else f"no {spelling.name}"
    return f"{spelling.name}={word}" if spelling.is_variable else shlex.join(option_words(spelling.name, word))


def split_overrides(engine: str, values: Mapping[str, Value]) -> tuple[dict[str, Any], dict[str, Value]]:
    """Return the JSON object for the engine's option in `OVERRIDES`, and the values that are not in it."""
    entries, others = dict[str, Any](), dict[str, Value]()
    for name, value in values.items():
        spelling = SETTINGS[name].on(engine) if name in SETTINGS else None
        if spelling and spelling.path and (written := spelling.written(value)):
            key = spelling.path[0]
            entries[key] = entries[key] | written[key] if key in entries else written[key]
        else:
            others[name] = value
    return entries, others


def option_words(option: str, written: Any) -> list[str]:
    """Return an option's command-line arguments for a result of `Spelling.written`."""
    return [option] if written is True else [option, written if isinstance(written, str) else json.dumps(written)]


class _Encoded(msgspec.Struct):
    binding: bool
    settings: dict[str, Any]


@dataclass(frozen=True)
class Declaration:
    """The engine settings that are signed with a version."""

    settings: EngineSettings = field(default_factory=EngineSettings)
    binding: bool = False
    """`serve` applies the settings, and a host that contradicts them serves nothing. Otherwise it is only reported."""
    unknown: tuple[str, ...] = ()
    """The settings whose names or values this release does not know."""

    def encode(self) -> str:
        """Return the form in which it is signed, which is empty if it declares nothing."""
        given = self.settings.given()
        return msgspec.json.encode(_Encoded(self.binding, given)).decode() if given else ""

    @staticmethod
    @lru_cache(maxsize=64)
    def decode(text: str) -> "Declaration":
        """Return what a signed text declares. It never fails: whatever it cannot read is listed in `unknown`."""
        if not text:
            return Declaration()
        try:
            found = msgspec.json.decode(text, type=_Encoded)
        except (msgspec.DecodeError, RecursionError):
            return Declaration(unknown=("unreadable",))
        known = {name: value for name, value in found.settings.items() if not problem_with(name, value)}
        unknown = (re.sub(r"[^a-z0-9_]", "?", name[:40]) for name in found.settings if name not in known)
        return Declaration(EngineSettings(**known), found.binding, tuple(unknown))


Declarable = Declaration | EngineSettings | Mapping[str, Any]


def declaration_of(given: Declarable) -> Declaration:
    """Return a declaration as it is, and settings as a binding one. Raises BadInputError."""
    return given if isinstance(given, Declaration) else Declaration(EngineSettings.of(given), binding=True)


def parse(text: str) -> dict[str, Any]:
    """Read "name=value,name=value", or "none" for no settings. Raises BadInputError."""
    found: dict[str, Any] = {}
    for item in () if text == "none" else text.split(","):
        name, equals, word = (part.strip() for part in item.partition("="))
        if not equals:
            raise BadInputError(f"the engine setting {item!r} is not NAME=VALUE, such as dtype=bfloat16")
        try:
            value = None if word.lower() == "none" else json.loads(word.lower())
        except ValueError:
            value = word
        found[name.replace("-", "_")] = value
    EngineSettings.of(found)
    return found


def confirmed(result: PublishResult, declared: str | None) -> PublishResult:
    """Return the result, with a warning unless the version carries the encoded declaration."""
    if declared in {None, result.engine_settings} or any(each.startswith(_NOT_CARRIED) for each in result.warnings):
        return result
    warning = f"{_NOT_CARRIED}, for {Declaration.decode(declared or '').settings.given()}"
    return msgspec.structs.replace(result, warnings=[*result.warnings, warning])


use_public_paths(__name__)
