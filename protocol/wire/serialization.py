"""Convert between MessagePack and typed values, with limits on untrusted input.

`msgpack` bounds hostile input (lengths, nesting) in a first pass; `msgspec` then decodes, and checks types, ranges
and lengths of every field. Structs are encoded as arrays, so adding a field at the end keeps old readers working.
"""

from __future__ import annotations

from functools import cache
from typing import Any, Final, TypeVar

import msgpack
import msgspec

from ..errors import MessageError

T = TypeVar("T")

_LIMIT: Final = 64 * 1024
_encoder: Final = msgspec.msgpack.Encoder()


def pack(value: Any) -> bytes:
    """Encode a struct as MessagePack. Equal values give equal bytes.

    A struct with `omit_defaults` loses its trailing fields that have their defaults, so a field added to it does not
    change the bytes of older values. msgspec does this only for structs that it encodes as maps. The first
    `min_fields` fields of a struct that has this attribute always stay. The structs inside it are trimmed too only if
    it has `trims_nested`.
    """
    return _encoder.encode(_trimmed(value, nested=getattr(value, "trims_nested", False)))


def _trimmed(value: Any, *, nested: bool) -> Any:
    config = getattr(value, "__struct_config__", None)
    if config is not None and config.array_like and (config.omit_defaults or nested):
        fields = list(msgspec.structs.astuple(value))
        defaults = list(value.__struct_defaults__) if config.omit_defaults else []
        while defaults and len(fields) > getattr(value, "min_fields", 0) and fields[-1] == defaults.pop():
            fields.pop()
        value = fields if config.tag is None else [config.tag, *fields]
    return [_trimmed(each, nested=True) for each in value] if nested and isinstance(value, list | tuple) else value


def unpack(data: bytes, kind: Any, *, limit: int = _LIMIT) -> Any:
    """Decode MessagePack `data` as the type `kind`, which is a struct class or a union of tagged structs.

    `limit` bounds the length of the input and of every string, byte string, array and map in it.
    Raises MessageError for anything that is not exactly one such value.
    """
    return decode(data, decoder_of(kind), limit=limit)


def decode(data: bytes, decoder: msgspec.msgpack.Decoder[Any], *, limit: int) -> Any:
    """Like `unpack`, with a given decoder. Looking up a union's decoder takes as long as decoding a message."""
    if len(data) > limit:
        raise MessageError(f"{len(data)} bytes of MessagePack are over the limit of {limit}")
    try:
        msgpack.unpackb(
            data,
            raw=False,
            strict_map_key=True,
            max_str_len=limit,
            max_bin_len=limit,
            max_array_len=limit,
            max_map_len=limit,
            max_ext_len=0,
            ext_hook=_refuse_extension,
        )
    except (ValueError, msgpack.exceptions.UnpackException, RecursionError) as error:
        raise MessageError(f"not MessagePack within limits: {str(error) or type(error).__name__}") from None
    try:
        return decoder.decode(data)
    except msgspec.DecodeError as error:
        raise MessageError(str(error)) from None


@cache
def decoder_of(kind: Any) -> msgspec.msgpack.Decoder[Any]:
    """Return a type's cached decoder. Building one for a union takes a hundred times as long as decoding a message."""
    return msgspec.msgpack.Decoder(kind)


def expect(*kinds: Any) -> None:
    """Build the decoders of these types now, to save milliseconds on their first use."""
    for kind in kinds:
        decoder_of(kind)


def _refuse_extension(code: int, _data: bytes) -> Any:
    raise ValueError(f"extension type {code} is not used here")


def unpack_as(data: bytes, kind: type[T], *, limit: int = _LIMIT) -> T:
    """`unpack` for one struct class."""
    value: T = unpack(data, kind, limit=limit)
    return value
