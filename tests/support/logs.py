"""Read a daemon's log, and restore this process's logging, which any command that runs in it may configure."""

import contextlib
import json
import logging

import structlog


@contextlib.contextmanager
def logging_restored():
    """Whatever is configured within, nothing of it is left behind."""
    root, asyncios = logging.getLogger(), logging.getLogger("asyncio")
    handlers, level, asyncio_level = root.handlers[:], root.level, asyncios.level
    try:
        yield
    finally:
        root.handlers[:] = handlers
        root.setLevel(level)
        asyncios.setLevel(asyncio_level)
        structlog.reset_defaults()


def said(node, message):
    """What the node logged under this message, without a line that is still being written."""
    lines = (json.loads(line) for line in node.log.read_text().split("\n")[:-1] if line.startswith("{"))
    return [line for line in lines if line["message"] == message]
