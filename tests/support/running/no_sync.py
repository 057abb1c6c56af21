"""Spare tests the wait for the disk. A killed process loses nothing by it, and `Disks` models power loss.

This applies to a test's own process and to the commands that it forks, unless it is marked `real_sync`.
"""

import os
import sqlite3
import sys
from functools import partial


class _Connection(sqlite3.Connection):
    def execute(self, statement, *values):
        if statement.startswith(("PRAGMA synchronous =", "PRAGMA journal_mode =")):
            cursor = super().execute("PRAGMA synchronous = OFF")
            if "synchronous" in statement:
                return cursor
        return super().execute(statement, *values)


def _fsync(descriptor):
    os.fstat(descriptor)  # a closed one is still an error


def _syncfs(files, path):
    descriptor = files.open_read(path)
    try:
        files.sync(descriptor)
    finally:
        files.close(descriptor)


def apply(replace=setattr):
    """Replace every way in which patchswarm flushes files."""
    replace(os, "fsync", _fsync)
    replace(sqlite3, "connect", partial(sqlite3.connect, factory=_Connection))
    if batch_sync := sys.modules.get("patchswarm.storage.batch_sync"):  # older releases have none
        replace(batch_sync, "_syncfs", _syncfs)
