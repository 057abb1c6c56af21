"""Build the command line and environment of vLLM or SGLang from the user's arguments and the gateway's needs."""

from __future__ import annotations

import contextlib
import json
import math
import os
import re
import secrets
import shutil
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any, Final

import structlog

from ..engines.refused_options import REFUSED, flattened, refused_option, setting_name
from ..engines.sglang.releases import UPDATABLE, model_options, model_variables, updatable_options
from ..engines.vllm.releases import needed_options, needed_variables
from ..engines.vllm.stale_copies import options_without_copies
from ..errors import BadInputError, reason
from ..ipc.engine_settings import OVERRIDES, SETTINGS, Spelling, Value, option_words, overrides_in, split_overrides
from . import adapter_room
from .engine_support import Support, find_support, may_have_hopper
from .placement import Placement, is_on
from .processes import child_environment

_log: Final = structlog.get_logger(__name__)

HOST: Final = "127.0.0.1"

_MODEL: Final = "serve starts the engine on the stream's current version; to save a download, give --base before '--'"
_ADDRESS: Final = "the engine listens on loopback, and clients use --gateway-listen; --engine-port sets its own port"
_HTTP: Final = "the gateway needs the engine's plain HTTP API; for TLS, give --tls-cert before '--'"
OWN_REMEDIES: Final = (_MODEL, _ADDRESS, _HTTP)
"""The remedies that mention options which only `serve` has."""
_CONFLICTS: Final = {
    **dict.fromkeys(("model", "model-path", "model-tag", "model-weights", "delete-ckpt-after-loading"), _MODEL),
    **dict.fromkeys(("host", "port", "uds"), _ADDRESS),
    **dict.fromkeys(("ssl-certfile", "ssl-keyfile", "grpc", "grpc-mode"), _HTTP),
    "admin-api-key": "serve generates this key and gives it to the gateway",
    "weight-version": "the gateway sets the version",
}
_OTHER_SOURCES: Final = frozenset({"dummy", "ipc_cache", "remote", "remote_instance"})
"""Values of --load-format with which the engine does not read the folder."""
_PRELOADED: Final = "lora-paths"
"""An option that preloads adapters. With it, SGLang takes the rank and the modules from the adapters that it names."""
_YAML_KEY: Final = re.compile(r"""^["']?([\w-]+)["']?\s*:[ \t]*["']?([^\s"'#]*)""", re.MULTILINE)
_NESTED_KEY: Final = re.compile(r"""([\w.-]+)\\?["']?[ \t]*:(?=\s*\\?["']?([\w.+-]*))""")
"""A key at any depth of JSON or YAML, with the first word of its value."""
_COMMENT: Final = re.compile(r"(?<!\S)#.*")
_START_LIMIT: Final = {"vllm": "VLLM_ENGINE_READY_TIMEOUT_S", "sglang": "SGLANG_WARMUP_TIMEOUT"}
"""Each engine's environment variable for its own time limit on a start, which is ten minutes by default."""
_NODE_LIMITS: Final = {
    "vllm": ("distributed-timeout-seconds", "cpu-distributed-timeout-seconds"),
    "sglang": ("dist-timeout",),
}
"""The options for how long a rank that has loaded waits for the others."""
_MIN_LIMIT_S: Final = 1800
"""The longest default among the engines' time limits. `serve` never sets less, so that it never lowers a limit."""
_MAX_LIMIT_S: Final = 2_000_000
"""The largest limit, because vLLM passes it to a poll as a 32-bit number of milliseconds."""


@dataclass(frozen=True)
class EngineCommand:
    """How to start one engine. `program` is its `vllm` or `sglang` command."""

    kind: str
    program: Path
    arguments: tuple[str, ...]
    api_keys: tuple[str, ...] = field(repr=False)
    adapters: bool
    admin_key: str = field(default_factory=lambda: secrets.token_hex(32), repr=False)
    placement: Placement = field(default_factory=Placement)
    start_limit_s: int = 0
    """Replaces the engine's own limit on a start, unless it is 0."""
    variables: Mapping[str, str] = field(default_factory=dict)
    """The variables that the declared settings and the model need. Those of the user win."""
    name_at: int | None = None
    """The index in `arguments` of the served model's name, unless the user has chosen that name."""

    @classmethod
    def of(
        cls, kind: str, prefix: Path | None, arguments: Sequence[str], *, name: str, adapters: bool
    ) -> EngineCommand:
        """Find the engine in the environment `prefix`, and check the user's arguments. Raises BadInputError.

        The model is served as `name`, unless the arguments give another.
        """
        given = _options(arguments)
        added = [] if "served-model-name" in given else ["--served-model-name", name]
        added += ["--enable-lora"] if adapters and "enable-lora" not in given else []
        if adapters and kind == "sglang" and not _has_any(given, "lora-target-modules", _PRELOADED):
            added += ["--lora-target-modules", "all"]
        placement = Placement.of(kind, given)
        if kind == "vllm" and placement.rank:
            added += [] if is_on(given, "headless") else ["--headless"]
            added += ["--api-server-count", "0"] if given.keys() & {"api-server-count", "asc"} else []
        keys = given.get("api-key") or (os.environ.get("VLLM_API_KEY", "").split() if kind == "vllm" else [])
        command = cls(kind, _find(kind, prefix), (*arguments, *added), tuple(keys), adapters, placement=placement)
        return command if "served-model-name" in given else replace(command, name_at=len(arguments) + 1)

    def named(self, main_stream: str) -> EngineCommand:
        """Return the command that serves a further format under its main stream's name. "" changes nothing."""
        if self.name_at is None or main_stream in {"", self.arguments[self.name_at]}:
            return self
        return replace(
            self, arguments=(*self.arguments[: self.name_at], main_stream, *self.arguments[self.name_at + 1 :])
        )

    def allowing(self, start_s: float) -> EngineCommand:
        """Return the command with the engine's own time limits raised to `start_s`, except those that the user has set.

        It also gets the options that its release needs for updates. This blocks for a moment.
        """
        limit_s, given = min(math.ceil(max(start_s, _MIN_LIMIT_S)), _MAX_LIMIT_S), _options(self.arguments)
        names = list(_NODE_LIMITS[self.kind]) if self.placement.count > 1 else []
        if self.kind == "sglang" and not self.has_plugin():
            names.append("watchdog-timeout")  # without the plugin, a long pause would trip the watchdog
        added = [word for name in names if name not in given for word in (f"--{name}", str(limit_s))]
        if self.kind == "sglang":
            added += updatable_options(self._support.release, given, os.environ)
        else:
            added += [each for each in needed_options(self._support.release) if f"no-{each[2:]}" not in given]
        return replace(self, arguments=(*self.arguments, *added), start_limit_s=limit_s)

    @cached_property
    def fixed(self) -> frozenset[str]:
        """The engine settings, and the limits on adapters, that the user's arguments or environment decide."""
        overrides = self._overrides

        def is_fixed(spelling: Spelling) -> bool:
            if spelling.is_variable:
                return spelling.name in os.environ
            if spelling.path:
                return overrides is None or spelling.path[0] in overrides_in(self._dotted or overrides)
            return any(_abbreviates(name.removeprefix("no-"), spelling.name) for name in self._given)

        limits = (each for each in adapter_room.OPTIONS if _has_any(self._given, each, _PRELOADED))
        settings = (name for name, row in SETTINGS.items() if (each := row.on(self.kind)) and is_fixed(each))
        return frozenset((*settings, *limits))

    def with_room(self, limits: Mapping[str, Value]) -> EngineCommand:
        """Return the command with these limits on adapters, which are named by their options."""
        values = {name: int(limits[name]) for name in adapter_room.OPTIONS if name in limits}
        if adapter_room.KEPT in values and (slots := "".join(self._given.get(adapter_room.SLOTS, []))).isdecimal():
            values[adapter_room.KEPT] = max(values[adapter_room.KEPT], int(slots))
        words = [word for name, value in values.items() for word in (f"--{name}", str(value))]
        return replace(self, arguments=(*words, *self.arguments))

    def declaring(self, settings: Mapping[str, Value]) -> EngineCommand:
        """Return the command with those of these settings that are not `fixed`."""
        free = {name: value for name, value in settings.items() if name not in self.fixed}
        entries, others = split_overrides(self.kind, free)
        options, variables = [], {}
        for name, value in others.items():
            spelling = SETTINGS[name].on(self.kind)
            if spelling is None or (written := spelling.written(value)) is None:
                continue
            if spelling.is_variable:
                variables[spelling.name] = written
            else:
                options += option_words(spelling.name, written)
        if self._dotted:  # vLLM then ignores the plain option
            last = [f"{OVERRIDES[self.kind]}.{key}={json.dumps(value)}" for key, value in entries.items()]
        else:
            last = option_words(OVERRIDES[self.kind], entries | (self._overrides or {})) if entries else []
        # The user's options follow ours, so they also win in a spelling that is not known here.
        return replace(self, arguments=(*options, *self.arguments, *last), variables={**self.variables, **variables})

    def loading(self, folder: Path) -> EngineCommand:
        """Return the command with the options and variables that the model in `folder` needs. This blocks."""
        if self.kind == "sglang":
            if options := model_options(folder, self._given, os.environ):
                why = "SGLang's default on Blackwell needs input scales, which this model lacks"
                _log.info("choosing the experts' kernel", flags=" ".join(options), reason=why)
            variables = {**self.variables, **model_variables(self._support.release, folder)}
            return replace(self, arguments=(*options, *self.arguments), variables=variables)
        is_chosen = _has_any({name.partition(".")[0]: None for name in self._given}, "additional-config", "monokernel")
        if options := [] if is_chosen else options_without_copies(self._support.release, folder):
            why = "this model's default decode keeps copies of the weights that updates do not change"
            _log.info("choosing the decode", flags=" ".join(options), reason=why)
        variables = {**self.variables, **self._reload_variables(folder)}
        return replace(self, arguments=(*options, *self.arguments), variables=variables)

    def _reload_variables(self, folder: Path) -> dict[str, str]:
        if self._support.chooses_kernels:
            return {}
        needed = needed_variables(self._support.release, folder)
        added = {name: value for name, value in needed.items() if name not in os.environ}
        if not (added and self._may_run_humming()):  # vLLM's layerwise reload leaves a second copy of experts' scales
            return {}
        why = "the default reload fails on Humming's kernels, and the engine's plugin is too old to avoid them"
        _log.warning("changing how vLLM reloads", reason=why, **added)
        return added

    def _may_run_humming(self) -> bool:
        backends = {"".join(self._given.get(name, ["auto"])) for name in ("moe-backend", "linear-backend")}
        return "humming" in backends or ("auto" in backends and may_have_hopper())

    @cached_property
    def _given(self) -> dict[str, list[str]]:
        return _options(self.arguments)

    @cached_property
    def _overrides(self) -> dict[str, Any] | None:
        """The user's overrides of config.json. None if they are not JSON, as in a --config file."""
        texts = ["".join(values) for name, values in self._given.items() if _abbreviates(name, OVERRIDES[self.kind])]
        with contextlib.suppress(ValueError, TypeError):
            return dict(json.loads(texts[-1])) if texts else {}
        return None

    @cached_property
    def _dotted(self) -> dict[str, None]:
        """The keys that the user overrides in the form --hf-overrides.KEY VALUE."""
        names = (name.split(".") for name in self._given if "." in name)
        return {key.replace("-", "_"): None for name, key, *_ in names if _abbreviates(name, OVERRIDES[self.kind])}

    @property
    def keys(self) -> tuple[str, ...]:
        """The keys for the gateway's own calls. vLLM has no admin key; only loopback protects its routes."""
        return (self.admin_key, *self.api_keys) if self.kind == "sglang" else self.api_keys

    def line(self, model: Path, port: int) -> list[str]:
        """Return the command line. Our options come last, so they also win over abbreviations of them."""
        start = [str(model)] if self.kind == "vllm" else ["--model-path", str(model)]
        return [str(self.program), "serve", *start, *self.arguments, "--host", HOST, "--port", str(port)]

    def has_plugin(self) -> bool:
        """Return whether the engine's environment has a plugin that takes relative deltas. It blocks for a moment."""
        return self._support.deltas

    def support(self) -> Support:
        """Return what will work with the releases in the engine's environment. The first call blocks for a moment."""
        return self._support

    @cached_property
    def _support(self) -> Support:
        return find_support(self.kind, self.program, self.environment())

    def environment(self) -> dict[str, str]:
        """Return the variables. The engine's own programs come first on PATH, as in an activated environment."""
        added = {"PATH": f"{self.program.parent}{os.pathsep}{os.environ.get('PATH', os.defpath)}"}
        if self.kind == "sglang":
            added["SGLANG_ADMIN_API_KEY"] = self.admin_key
        else:
            added["VLLM_SERVER_DEV_MODE"] = "1"
            added |= {"VLLM_ALLOW_RUNTIME_LORA_UPDATING": "True"} if self.adapters else {}
        defaults = {_START_LIMIT[self.kind]: str(self.start_limit_s)} if self.start_limit_s else {}
        if self.kind == "sglang":  # its /health would cache a token without a version key
            defaults["SGLANG_ENABLE_HEALTH_ENDPOINT_GENERATION"] = "0"
            defaults["SGLANG_EXPOSE_OWN_ENV_VARS"] = "1"  # the gateway compares some with the declared settings
            defaults |= UPDATABLE
        return defaults | dict(self.variables) | child_environment() | added


def _abbreviates(name: str, option: str) -> bool:
    return len(name) > 1 and option.startswith(f"--{name}")


def _has_any(given: Mapping[str, object], *options: str) -> bool:
    return any(_abbreviates(name, f"--{option}") for name in given for option in options)


def _find(kind: str, prefix: Path | None) -> Path:
    if prefix is not None:
        found = shutil.which(kind, path=prefix.expanduser() / "bin")
        where = f"--engine-env: there is no program {prefix / 'bin' / kind}"
    else:
        found = shutil.which(kind) or shutil.which(kind, path=Path(sys.executable).parent)
        where = f"there is no program {kind!r} on PATH"
    if found is None:
        raise BadInputError(where, remedy=f"give --engine-env the virtual or conda environment that has {kind}")
    return Path(found).absolute()


def _options(arguments: Sequence[str]) -> dict[str, list[str]]:
    """Return each long option's values, including those in a --config file. Raises BadInputError for a conflict."""
    if arguments and not arguments[0].startswith("-"):
        raise BadInputError(f"the engine's arguments start with {arguments[0]!r}, not an option", remedy=_MODEL)
    given: dict[str, list[str]] = {}
    values: list[str] = []
    for argument in arguments:
        if argument.startswith("-") and not argument[1:].isdigit():
            name, equals, value = argument.partition("=")
            values = given[name.lstrip("-").replace("_", "-")] = [value] if equals else []
        else:
            values.append(argument)
    _check(given, _settings(given.items()), "")
    for file in given.get("config", []):
        try:
            text = Path(file).read_text(errors="replace")
        except OSError as error:
            raise BadInputError(f"the engine's --config {file}: {reason(error)}") from None
        stored = {name.replace("_", "-"): [value] if value else [] for name, value in _YAML_KEY.findall(text)}
        _check(
            stored,
            _settings((key, [value]) for key, value in _NESTED_KEY.findall(_COMMENT.sub("", text))),
            f" in {file}",
        )
        given = stored | given
    return given


def _settings(given: Iterable[tuple[str, list[str]]]) -> Iterator[tuple[str, object]]:
    """Yield the values by their names in the engine's config, also those of abbreviations, dotted options and JSON."""
    for name, values in given:
        start = name.replace("_", "-")
        longer = (each for each in REFUSED if "-" in start and "." not in each and each.startswith(start))
        yield setting_name(next(longer, name)), values[0] if values else True
        yield from ((setting_name(key), value) for key, value in _NESTED_KEY.findall(" ".join(values)))


def _check(given: dict[str, list[str]], settings: Iterator[tuple[str, object]], where: str) -> None:
    for name, values in given.items():
        why = "" if values == ["false"] else _CONFLICTS.get(name, "")
        if name == "load-format" and not _OTHER_SOURCES.isdisjoint(map(str.lower, values)):
            why = "the engine must load the version's own files"
        if why:
            raise BadInputError(f"the engine's option --{name}{where} cannot be used", remedy=why)
    if option := refused_option(flattened(settings).get):
        why = f"leave it out: --{option} {REFUSED[option]}"
        raise BadInputError(f"the engine's option --{option}{where} cannot be used", remedy=why)
