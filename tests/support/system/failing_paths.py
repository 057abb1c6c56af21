"""Make chosen paths fail as on a sick or forbidden disk. Root cannot get a real EACCES."""

import errno
import os


def fail(monkeypatch, call, path, number=errno.EIO):
    """Make a function of `os`, such as `stat`, raise an error for one path."""
    real = getattr(os, call)

    def failing(asked, *more, **options):
        if str(asked) == str(path):
            raise OSError(number, os.strerror(number), str(path))
        return real(asked, *more, **options)

    monkeypatch.setattr(os, call, failing)
