"""Forward an engine's output without the lines for the gateway's probes, and find the error that ended it."""

from __future__ import annotations

import os
import re
import select
import threading
import time
from collections.abc import Iterable
from typing import IO, Final

from ...protocol.text import shorten
from ..engines.probe_log import without_probes

_TAIL_BYTES: Final = 256 << 10
"""How much output is kept. The cause may be far from the end, because every process prints a traceback."""
_LINE_CHARACTERS: Final = 2000
_CAUSE_CHARACTERS: Final = 400
_DRAIN_S: Final = 1.0
_READ_BYTES: Final = 1 << 16
_LINE_S: Final = 0.1
"""How long to wait for the rest of a partial line. vLLM writes prefixes separately, and progress bars never end."""

_ESCAPE: Final = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")
_PREFIX: Final = re.compile(r"^(\(\w[^)]* pid=\d+\) ?|\[rank\d+\]: ?|ERROR [\d: -]+\[[^\]]*\] ?|\[\d{4}-[^\]]*\] ?)*")
_ERROR: Final = re.compile(r"(?:[\w.]+\.)?(\w*(?:Error|Exception)(?:: .*)?)|(?:[\w .-]+: )?((?i:error|fatal): .+)")
_CONSEQUENCE: Final = re.compile(
    r"See root cause above|initialization failed|died during init|EngineDeadError|Connection (closed|reset) by peer"
    r"|^(EOF|BrokenPipe|Cancelled)Error"
)
"""Follow-up errors, which an engine's other processes raise once one has failed."""


class Tail:
    """Forwards a process's standard output and standard error to ours, and keeps their last part."""

    def __init__(self, output: IO[bytes], errors: IO[bytes]) -> None:
        self._kept, self._lock = bytearray(), threading.Lock()
        self._unfinished = {1: b"", 2: b""}
        """Each stream's last line, which is kept apart so that the other stream does not write into it."""
        # Threads, because a write blocks while nobody reads our output, and the gateway must go on.
        self._threads = [
            threading.Thread(target=self._copy, args=each, name="engine-output", daemon=True)
            for each in ((output, 1), (errors, 2))
        ]
        for thread in self._threads:
            thread.start()

    def drain(self) -> None:
        """Block briefly, until the last output of a process that has ended is passed on."""
        for thread in self._threads:
            thread.join(_DRAIN_S)

    def text(self) -> str:
        """Return the last part of the output."""
        with self._lock:
            return (self._kept + b"\n".join(self._unfinished.values())).decode(errors="replace")

    def _copy(self, source: IO[bytes], target: int) -> None:
        with source:
            while read := _read_lines(source.fileno()):
                data = without_probes(read)
                with self._lock:
                    lines, end, rest = (self._unfinished[target] + data).rpartition(b"\n")
                    self._unfinished[target] = rest[-_TAIL_BYTES:]
                    self._kept += lines + end
                    del self._kept[:-_TAIL_BYTES]
                _write(target, data)


def _read_lines(source: int) -> bytes:
    """Wait for output, and briefly for the end of its last line. Return b"" when the source has ended."""
    data, readable = os.read(source, _READ_BYTES), select.poll()
    readable.register(source, select.POLLIN)
    until_s = time.monotonic() + _LINE_S
    while 0 < len(data) < _READ_BYTES and not data.endswith(b"\n") and (left_s := until_s - time.monotonic()) > 0:
        if not (readable.poll(1000 * left_s) and (more := os.read(source, _READ_BYTES))):
            break
        data += more
    return data


def _write(target: int, data: bytes) -> None:
    while data:
        try:
            data = data[os.write(target, data) :]
        except BlockingIOError:
            writable = select.poll()
            writable.register(target, select.POLLOUT)
            writable.poll()
        except OSError:
            return  # a closed pipe or a full disk for the log must not stop the engine


def find_cause(output: str, secrets: Iterable[str] = ()) -> str:
    """Return the error that ended an engine as one short, printable line without the `secrets`, or ""."""
    for secret in filter(None, secrets):
        output = output.replace(secret, "(hidden)")
    lines = (_ESCAPE.sub("", shorten(line, _LINE_CHARACTERS)) for line in re.split(r"[\r\n]", output))
    bare = [text for line in lines if (text := _PREFIX.sub("", line).rstrip())]
    errors = [
        (number, found[1] or found[2])
        for number, line in enumerate(bare)
        if (found := _ERROR.fullmatch(line)) and not _was_survived(bare, number)
    ]
    if not errors:
        return ""
    number, cause = next((each for each in reversed(errors) if not _CONSEQUENCE.search(each[1])), errors[-1])
    if re.search(r"validation errors? for \w+$", cause):  # pydantic has the reason in the next line
        cause = "".join(bare[number + 1 : number + 2]).strip().removeprefix("Value error, ") or cause
    if "tokeniz" not in cause.lower() and any("/tokenization_" in line for line in _frames_before(bare, number)):
        cause = f"in the tokenizer: {cause}"
    return "".join(each if each.isprintable() else "?" for each in shorten(" ".join(cause.split()), _CAUSE_CHARACTERS))


def _was_survived(lines: list[str], number: int) -> bool:
    """Return whether the engine went on after this error, as it does after a failed import of an optional package."""
    is_import = lines[number].startswith(("ModuleNotFoundError", "ImportError"))
    return is_import and any(line.startswith("INFO ") for line in lines[number:])


def _frames_before(lines: list[str], number: int) -> Iterable[str]:
    for line in reversed(lines[:number]):
        if not line.startswith(" "):
            return
        yield line
