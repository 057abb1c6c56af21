"""Read `actor_rollout_ref.rollout.engine_kwargs.patchswarm`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Final, Literal

import msgspec

from ...errors import BadInputError
from ..settings import formats_for, settings_of

OPT_IN: Final = "engine_kwargs.patchswarm.engine_settings=true"


class Options(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The backend's settings; see docs/reference/frameworks.md. The token is left out, since verl logs these."""

    endpoint: Annotated[str, msgspec.Meta(min_length=1)]
    stream: str = ""
    engine: Literal["vllm", "sglang"] = "vllm"
    engine_settings: bool | dict[str, Any] | None = None
    model: str | None = None
    adapter: Annotated[str, msgspec.Meta(min_length=1)] | None = None
    ca_file: str | None = None
    max_lag: Annotated[int, msgspec.Meta(ge=0)] = 0
    blocking: bool | Literal["auto"] = True
    timeout_s: Annotated[float, msgspec.Meta(gt=0)] = 1800.0

    dtype: str | None = "auto"
    keep: tuple[str, ...] = ()
    quantize_like: str | None = None
    fp8_block: int | None = None
    fp8_power_of_two: bool = False
    layout_change: bool = False
    retry_s: Annotated[float, msgspec.Meta(ge=0)] | None = None
    socket: str | None = None
    staging: str | None = None
    formats: dict[str, str | int | None] | str | None = None


def options_of(given: Mapping[str, Any]) -> Options:
    """Validate the settings. The stream defaults to $PATCHSWARM_STREAM. Raises BadInputError."""
    try:
        options = msgspec.convert(given, Options)
    except msgspec.ValidationError as error:
        raise BadInputError(
            f"actor_rollout_ref.rollout.engine_kwargs.patchswarm: {error}",
            remedy=f"give endpoint and any of {', '.join(Options.__struct_fields__[1:])}",
        ) from None
    if options.adapter and options.model not in {None, options.adapter}:
        raise BadInputError(
            "patchswarm.model conflicts with patchswarm.adapter, because requests must name the adapter",
            remedy="remove patchswarm.model",
        )
    stream = options.stream or settings_of().stream
    formats = formats_for(stream, options.formats, quantize_like=options.quantize_like, fp8_block=options.fp8_block)
    if formats and options.adapter:
        raise BadInputError("an adapter has no formats", remedy="publish the base model in those formats instead")
    model = options.adapter or options.model
    return msgspec.structs.replace(options, stream=stream, model=model, formats=formats or None)
