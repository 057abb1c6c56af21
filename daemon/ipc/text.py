"""Refuse text that cannot be sent. Python keeps bytes that are not UTF-8 as surrogates, which JSON cannot hold."""

from __future__ import annotations

from typing import Final

from .errors import InvalidRequestError

_MAX_LABEL: Final = 256


def check_text(name: str, value: object) -> None:
    """Raise InvalidRequestError if `value`, or an item of it, is a string that is not valid UTF-8."""
    for text in value if isinstance(value, list | tuple) else (value,):
        try:
            str(text).encode()
        except UnicodeEncodeError:
            raise InvalidRequestError(f"{name} {text!a} is not valid UTF-8", remedy="choose another one") from None


def check_label(label: str) -> None:
    """Raise InvalidRequestError unless a version can have this label."""
    check_text("label", label)
    if len(label) > _MAX_LABEL:
        raise InvalidRequestError(f"the label has {len(label)} characters", remedy=f"use at most {_MAX_LABEL}")
