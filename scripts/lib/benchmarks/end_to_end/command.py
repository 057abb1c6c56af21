"""Time a step up to vLLM's first token beside its own sparse updates, and up to the hosts' files beside XOR + zstd.

Installs vLLM as scripts/suites/engines does.
"""

from __future__ import annotations

import shutil
import sys
from pathlib import Path
from typing import Final

from measuring.options import Parser
from measuring.targets import Target, close, show
from real_engines.install import install
from real_engines.launch import isolate

from patchswarm.daemon.config.sizing import is_on_disk
from patchswarm.daemon.config.units import Size

from .local import MEMORY, local, streaming

ENGINE_PARTS: Final = ("dense", "moe")
PARTS: Final = (*ENGINE_PARTS, "streaming", "local")

ROOM: Final = {"streaming": 9, "local": 5}
"""Room that a part takes in memory, in models of the given size; on local links each host takes HOST_ROOM more."""

HOST_ROOM: Final = 3


def main() -> int:
    parser = Parser("bench end-to-end", __doc__)
    parser.add_argument("--size", default="2GiB", help="size of the model (2GiB)")
    parser.add_number("--rounds", 6, "steps of each kind")
    parser.add_argument("--disk", type=Path, default=Path("/var/tmp"), help="folder on a disk, for the parts with vLLM")  # noqa: S108
    parser.add_argument("--only", choices=PARTS, help="this part alone")
    parser.add_number("--hosts", 2, "hosts on local links")
    arguments = parser.parse_args()
    size = int(Size.parse(arguments.size)) // (1 << 20) * (1 << 20)
    if size < 1:
        parser.error("--size takes 1MiB or more")
    parts = [arguments.only] if arguments.only else list(PARTS)
    room = ROOM | {"local": ROOM["local"] + HOST_ROOM * arguments.hosts}
    need = max(room.get(part, 0) for part in parts) * size
    if shutil.disk_usage(MEMORY).free < need:
        print(f"{MEMORY} has not {need >> 20} MiB free: give a smaller --size", file=sys.stderr)
        return 2
    if with_engine := [part for part in parts if part in ENGINE_PARTS]:
        if not (arguments.disk.is_dir() and is_on_disk(arguments.disk)):
            parser.error(f"--disk {arguments.disk} is not a folder on a disk")
        install("vllm")
        isolate()
    figures: dict[str, object] = {}
    say = figures.__setitem__
    targets: list[Target] = []
    for kind in with_engine:
        from .engine import engine  # brings torch

        targets += engine(kind, size, arguments.rounds, arguments.disk, say)
    if "streaming" in parts:
        targets += streaming(size, arguments.rounds, say)
    if "local" in parts:
        targets += local(size, arguments.hosts, arguments.rounds, say)
    show(figures)
    return close({"figures": figures}, targets, arguments.json)
