"""Fit an error message into a length limit."""

from __future__ import annotations


def shorten(text: str, limit: int) -> str:
    """Return at most `limit` characters of a text, with an ellipsis in place of its middle.

    A message begins with what failed, and each layer puts its own words before the cause. So most of the room goes to
    the end. Words are cut only if they are very long.
    """
    if len(text) <= limit:
        return text
    head, tail = text[: limit // 4], text[len(text) - (limit - limit // 4 - 3) :]
    whole = tail.partition(" ")[2]
    return f"{head.rpartition(' ')[0] or head} … {whole if 2 * len(whole) > len(tail) else tail}"
