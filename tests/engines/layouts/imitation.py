"""Record which stand-ins for GPU operations a case calls."""

import functools

called = set()


class StartRefusedError(Exception):
    """The engine or `serve` refuses a case at the start, as it would on the real device."""


def imitates(operation):
    """Mark a function as the stand-in for a GPU operation."""

    def mark(function):
        @functools.wraps(function)
        def recorded(*args, **kwargs):
            called.add(operation)
            return function(*args, **kwargs)

        return recorded

    return mark
