"""Remember a result from one publish to the next."""

from __future__ import annotations

from collections.abc import Callable
from typing import Generic, TypeVar

T = TypeVar("T")


class Memo(Generic[T]):
    """The last result of a computation. An error is never remembered, and a pickled copy is empty."""

    def __init__(self) -> None:
        self._last: tuple[tuple[object, ...], T] | None = None

    def __reduce__(self) -> tuple[object, ...]:
        return Memo, ()

    def get(self, key: tuple[object, ...], compute: Callable[[], T]) -> T:
        """Return `compute()`, or the last result if its key was equal. Neither may be changed afterwards.

        A tuple compares its items by identity first, so a large item costs nothing while it stays the same object.
        """
        last, self._last = self._last, None
        if last is not None and last[0] == key:
            result = last[1]
        else:
            del last  # it may be large
            result = compute()
        self._last = key, result
        return result
