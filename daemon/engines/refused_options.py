"""List the options of vLLM and SGLang under which an update would give the engine wrong weights.

The plugin, the gateway's drivers and `serve` all refuse them, each as soon as it can see them.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

_MOVES: Final = "moves experts while the engine runs, so an update could write them to the wrong slots"
FORBIDDEN: Final = "the engine cannot be updated as it was started"
"""The prefix of a worker's error of the kind `UPDATES_FORBIDDEN`."""
_REJECTS: Final = "makes SGLang reject every update"
REFUSED: Final = {
    # vLLM's loader follows the initial expert map. SGLang's follows the current one for some checkpoint layouts only.
    "enable-elastic-ep": _MOVES,
    "elastic-ep-backend": _MOVES,
    "enable-eplb": _MOVES,
    "kt-weight-path": "loads experts from another folder, and updates do not change them",
    "dcp-replicate-q-proj": "makes copies of weights that updates do not change; pass --no-dcp-replicate-q-proj",
    # vLLM refills the parameters from its own copy. SGLang's mode "cpu" keeps the next layers' old weights for one
    # forward pass, and its other modes keep all for good.
    "offload-group-size": "serves layers from copies that updates do not change; --cpu-offload-gb can be updated",
    "dwdp-size": "serves experts from buffers that it fills from other ranks, and updates do not change those",
    "enable-hi-engram": "moves embedding tables into a store that updates do not change",
    "engram-config.disk_offload": "reads embedding tables from the files that the engine started with",
    "engram-config.peer_group_size": "reads embedding tables from other engines, which may hold other versions",
    "load-format": "keeps weights in another process or file, which updates do not change",
    "enable-npu-megakernel": "gives the weights to another program's kernels, which updates may not reach",
    "cp-decode-attn-mode": "makes copies of attention weights that updates do not change",
    # The plugin asks SGLang about the options whose effect depends on the model or the GPU.
    "dense-dwdp-size": _REJECTS,
    "shared-experts-dwdp-size": _REJECTS,
    "activation-monitors": _REJECTS,
    "model-forward-backend": _REJECTS,
    "enable-amd-monokernel": _REJECTS,
    "enable-xpu-monokernel": _REJECTS,
    "enable-megakernel": _REJECTS,
    "enable-nvidia-megakernel": _REJECTS,
    "enable-paged-experts": _REJECTS,
    "weight-cache-mode": _REJECTS,
}
"""Why each option is refused. An option that requires another comes before it, so that errors name the cause."""
_FOREIGN_FORMATS: Final = frozenset({"ipc_cache", "expert_pack"})
_OFF: Final = frozenset({"", "false", "no", "off", "none", "null", "[]"})
_DEPTH: Final = 3
"""How deep an option can lie in vLLM's config, as `offload_config.prefetch.offload_group_size` does."""


def setting_name(option: str) -> str:
    """Return the name of an option's value in the engine's config, such as `enable_eplb` or `disk_offload`."""
    return option.rpartition(".")[2].replace("-", "_")


_OPTIONS: Final = {setting_name(option): option for option in REFUSED}


def refused_option(setting: Callable[[str], object]) -> str:
    """Return the first option that rules out updates, or "". `setting` gives a value, or its text, by its name."""
    ignored = "offload_group_size" if setting("offload_backend") == "uva" else ""
    return next((each for name, each in _OPTIONS.items() if name != ignored and _is_on(name, setting(name))), "")


def refusal(setting: Callable[[str], object]) -> str:
    """Return why an engine cannot be updated, or "". `setting` is as for `refused_option`."""
    if not (option := refused_option(setting)):
        return ""
    value = f" {_text(setting('load_format'))}" if option == "load-format" else ""
    return f"the engine was started with --{option}{value}, which {REFUSED[option]}"


def flattened(settings: Iterator[tuple[str, object]]) -> dict[str, object]:
    """Collect settings by name. If a name has several values, a refused value takes precedence."""
    found: dict[str, object] = {}
    for name, value in settings:
        if not (name in _OPTIONS and _is_on(name, found.get(name))):
            found[name] = value
    return found


def vllm_options(config: object) -> dict[str, object]:
    """Return the settings in all parts of a `VllmConfig`, or of its JSON form."""
    return flattened(_members(config, _DEPTH))


def _members(part: Any, depth: int) -> Iterator[tuple[str, object]]:
    if dataclasses.is_dataclass(part):
        part = {each.name: getattr(part, each.name, None) for each in dataclasses.fields(part)}
    for name, value in part.items() if depth and isinstance(part, Mapping) else ():
        if isinstance(name, str) and not name.startswith("hf_"):  # the model's own config has no options
            yield name, value
            yield from _members(value, depth - 1)


def _is_on(name: str, value: object) -> bool:
    text = _text(value)
    if name == "load_format":
        return text in _FOREIGN_FORMATS
    with contextlib.suppress(ValueError):
        return float(text) > (1 if name.endswith("dwdp_size") else 0)
    return text not in _OFF


def _text(value: object) -> str:
    return str(getattr(value, "value", value)).lower()
