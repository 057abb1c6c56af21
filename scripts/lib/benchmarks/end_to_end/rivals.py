"""The usual ways to bring a step to hosts: the whole checkpoint over HTTP, or XOR deltas that each host applies.

    copy TARGET URL FILE…               one host: fetch these files
    apply TARGET FOLDER                 one host: apply the deltas in a folder

A delta is what ModelExpress and miles store: new XOR old through zstd-1, file by file. A host decompresses
what it reads and writes over the checkpoint that it holds, in place. Nothing is checked and nothing is synced.
"""

from __future__ import annotations

import os
import shutil
import sys
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import BinaryIO
from urllib.request import urlopen

import numpy as np
import zstandard
from wanlab import baselines, worker

WAIT_S = 600.0
BLOCK = 1 << 20
"""A block that stays in the CPU's cache between zstd and the XOR."""


def full_copy(directory: Path, hosts: Iterable[Path]) -> float:
    """Every host copies the whole checkpoint over HTTP on this machine; seconds."""

    class Quiet(SimpleHTTPRequestHandler):
        def log_message(self, *_arguments: object) -> None:
            pass

    server = ThreadingHTTPServer(("127.0.0.1", 0), partial(Quiet, directory=str(directory)))
    threading.Thread(target=server.serve_forever, daemon=True).start()
    try:
        names = [path.name for path in sorted(directory.iterdir())]
        return _on_hosts("copy", hosts, f"http://127.0.0.1:{server.server_port}", *names)
    finally:
        server.shutdown()
        server.server_close()


def delta_folder(old: Path, new: Path, folder: Path, hosts: Iterable[Path]) -> float:
    """Deltas into a shared folder, which every host reads and applies to its checkpoint; seconds."""
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    began = time.perf_counter()
    encode(old, new, folder)
    return time.perf_counter() - began + _on_hosts("apply", hosts, str(folder))


def encode(old: Path, new: Path, folder: Path) -> None:
    """Write the delta of each file of `new` into `folder`, a thread for each core."""
    _each(lambda path: _encode(old / path.name, path, folder / path.name), sorted(new.iterdir()))


def _encode(old: Path, new: Path, out: Path) -> None:
    compressor = zstandard.ZstdCompressor(level=1)
    with out.open("wb") as file, compressor.stream_writer(file) as writer:
        before, after = np.memmap(old, np.uint8, "r"), np.memmap(new, np.uint8, "r")
        for at in range(0, len(after), BLOCK):
            writer.write(np.bitwise_xor(before[at : at + BLOCK], after[at : at + BLOCK]).data)


def _apply(delta: BinaryIO, checkpoint: Path) -> None:
    held = np.memmap(checkpoint, np.uint8, "r+")
    with delta, zstandard.ZstdDecompressor().stream_reader(delta) as reader:
        for at in range(0, len(held), BLOCK):
            part = held[at : at + BLOCK]
            np.bitwise_xor(part, np.frombuffer(reader.read(len(part)), np.uint8), out=part)


def _each(work: Callable[[Path], None], paths: Iterable[Path]) -> None:
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        for _ in pool.map(work, paths):
            pass


def same(one: Path, other: Path) -> bool:
    """Whether two directories' files hold the same bytes."""
    return all(
        np.array_equal(np.memmap(path, np.uint8, "r"), np.memmap(other / path.name, np.uint8, "r"))
        for path in one.iterdir()
    )


def megabytes(folder: Path) -> float:
    """Return the size of a folder's files."""
    return sum(path.stat().st_size for path in folder.iterdir()) / 1e6


def _on_hosts(what: str, hosts: Iterable[Path], *arguments: str) -> float:
    """Run one program for each host. Return the seconds until the last is done, without the programs' start-up."""
    return baselines.time_workers(what, {str(host): [__name__, what, str(host), *arguments] for host in hosts})


# -- the programs of single hosts --------------------------------------------------------------------------------


def copy(target: Path, url: str, names: Iterable[str]) -> None:
    """Fetch files, one after another."""
    target.mkdir(exist_ok=True)
    for name in names:
        with urlopen(f"{url}/{name}") as source, (target / name).open("wb") as file:  # noqa: S310 - our own server
            shutil.copyfileobj(source, file, BLOCK)


def main() -> None:
    match sys.argv[1:]:
        case ["copy", target, url, *names]:
            worker.ready()
            copy(Path(target), url, names)
            worker.done()
        case ["apply", target, folder]:
            worker.ready()
            _each(lambda path: _apply(path.open("rb"), Path(target) / path.name), sorted(Path(folder).iterdir()))
            worker.done()
        case _:
            raise SystemExit(__doc__)


if __name__ == "__main__":
    main()
