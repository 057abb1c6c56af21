"""Compare tensors with the latest version's, to catch an accidental rename or reshape."""

from __future__ import annotations

from collections.abc import Container, Mapping
from dataclasses import dataclass
from typing import Final

from ...storage.checkpoint.lost_tensors import is_quantized
from ..client.client import Client
from ..ipc.errors import UnknownStreamError, UnknownVersionError, VersionNotReadyError
from ..ipc.messages import Describe, Described
from .errors import LayoutChangedError
from .tensors.arrays import Spec
from .transport.channel import Channel, NoChannelError

Known = Mapping[str, tuple[str, tuple[int, ...]]]
"""Each tensor's dtype and shape, by name."""

_SHOWN: Final = 3
"""How many names an error shows of each kind."""


@dataclass(frozen=True)
class Last:
    """The tensors of one version."""

    manifest: str
    known: Known


def last_layout(client: Client, stream: str, remembered: Last | None) -> Last | None:
    """Return the tensors of the stream's current version, or None if there is none.

    The list can be megabytes, so `remembered` is reused while it is current.
    """
    try:
        if remembered is not None and client.version(stream).manifest == remembered.manifest:
            return remembered
        listing = client.tensor_list(stream)
    except UnknownStreamError:
        return None
    except (UnknownVersionError, VersionNotReadyError):
        return _without_slot(client, stream)
    known = {tensor.name: (tensor.dtype, tuple(tensor.shape)) for tensor in listing.tensors}
    return Last(listing.version.manifest, known)


def _without_slot(client: Client, stream: str) -> Last | None:
    """Fetch the latest layout from a trainer node of a sharded stream, which has the layout but not the files."""
    try:
        with Channel(client.socket, stream, None) as channel:
            known = channel.call(Describe(), Described).tensors
    except NoChannelError:
        return None
    return None if known is None else Last("", known)


def known_of(specs: Mapping[str, Spec]) -> Known:
    """Return the dtype and shape of each tensor."""
    return {name: (spec.dtype, spec.shape) for name, spec in specs.items()}


def is_same_layout(known: Known, specs: Mapping[str, Spec]) -> bool:
    """Return whether names, dtypes and shapes are all those of `known`."""
    return len(known) == len(specs) and all(known.get(name) == (spec.dtype, spec.shape) for name, spec in specs.items())


def check_layout(
    stream: str, known: Known, specs: Mapping[str, Spec], *, omitted: Container[str] = (), narrowing: bool = False
) -> None:
    """Raise LayoutChangedError, naming the differences, unless names, shapes and dtypes are those of `known`.

    Names in `omitted` may be missing or new. With `narrowing`, FP32 tensors may become 16-bit.
    """
    gone = [name for name in known if name not in specs and name not in omitted]
    new = [name for name in specs if name not in known and name not in omitted]
    other = [
        f"{name} ({known[name][0]} {list(known[name][1])} before, {spec} now)"
        for name, spec in specs.items()
        if name in known
        and known[name] != (spec.dtype, spec.shape)
        and not (narrowing and spec.dtype in ("BF16", "F16") and known[name] == ("F32", spec.shape))
    ]
    parts = [
        f"{len(names)} {what}: {', '.join(names[:_SHOWN])}{', …' if len(names) > _SHOWN else ''}"
        for what, names in (("missing", gone), ("new", new), ("of another shape or dtype", other))
        if names
    ]
    if parts:
        widened = not narrowing and any(
            spec.dtype == "F32" and known.get(name) in (("BF16", spec.shape), ("F16", spec.shape))
            for name, spec in specs.items()
        )
        hint = 'To cast FP32 weights to the published dtypes, pass dtype="auto". ' if widened else ""
        lost = ((name, dtype) for name, (dtype, _) in known.items() if name not in specs or specs[name].dtype != dtype)
        if is_quantized(lost) or any("weight_scale" in name for name in gone):
            hint += "That version is quantized: to keep its format, name its checkpoint in quantize_like. "
        raise LayoutChangedError(
            f"the tensors differ from the latest version of {stream!r}: {'; '.join(parts)}. "
            f"{hint}If the change is intended, publish with layout_change=True"
        )
