"""A trainer that pauses, publishes, waits for the update and resumes through the router, as slime does.

    python -m benchmarks.soak.trainer ROOT PORT HOSTS SEED

It repeats a call until the router confirms it, and begins with a pause when it is started again.
"""

from __future__ import annotations

import http.client
import json
import random
import sys
import time
from contextlib import closing
from pathlib import Path
from typing import Final

from patchswarm.daemon.client.client import Client
from patchswarm.daemon.ipc.errors import LocalError

from .judge import Event
from .weights import STREAM, write_checkpoint

JOURNAL: Final = "trainer.journal"
_ROLLOUT_S: Final = (2.0, 5.0)
_STEP_S: Final = (0.0, 3.0)
_RETRY_S: Final = 0.5


def read_journal(root: Path) -> list[Event]:
    """Return what the trainer has noted so far."""
    return [Event(*json.loads(line)) for line in (root / JOURNAL).read_text().split("\n")[:-1]]


def publish(root: Path, version: int) -> None:
    """Publish a version on the head, under slime's name for it."""
    folder = write_checkpoint(root, version)
    _head(root).publish(folder, stream=STREAM, version=version, label=f"weight_v{version:06}")


def _head(root: Path) -> Client:
    return Client(root / "head" / "patchswarm.sock")


def _log(text: str) -> None:
    print(time.strftime("%H:%M:%S", time.gmtime()), text, flush=True)


def _note(root: Path, kind: str, version: int = 0) -> None:
    with (root / JOURNAL).open("a") as journal:
        journal.write(json.dumps(Event(time.monotonic(), kind, version)) + "\n")
    _log(f"{kind} {version or ''}")


def _call(port: int, path: str, **body: object) -> int:
    """Return how many gateways confirmed the call."""
    while True:
        try:
            with closing(http.client.HTTPConnection("127.0.0.1", port)) as connection:
                connection.request("POST", path, json.dumps(body).encode(), {"Content-Type": "application/json"})
                response = connection.getresponse()
                answer, gateways = response.read(), response.getheader("X-Patchswarm-Gateways", "1/?")
            _log(f"{path} {body}: {response.status}, {gateways} gateways, {answer[:200]!r}")
            if response.status == 200:
                return int(gateways.partition("/")[0] or 1)
        except (OSError, http.client.HTTPException) as error:
            _log(f"{path}: {error!r}")
        time.sleep(_RETRY_S)


def _publish_next(root: Path) -> int:
    while True:
        try:
            version = _head(root).version(STREAM).version + 1
            publish(root, version)
        except LocalError as error:
            _log(f"publish: {error!r}")
            time.sleep(_RETRY_S)
        else:
            return version


def _train(root: Path, port: int, hosts: int, seed: int) -> None:
    chance = random.Random(seed + len(read_journal(root)))  # noqa: S311 -- a repeatable load
    while True:
        mode = chance.choice(("abort", "in_place", "retract"))
        confirmed = _call(port, "/pause_generation", mode=mode)
        _note(root, "paused")
        if mode == "abort" and confirmed == hosts:
            _note(root, "emptied")
        time.sleep(chance.uniform(*_STEP_S))
        version = _publish_next(root)
        _note(root, "published", version)
        _call(port, "/update_weights_from_disk", weight_version=str(version))
        _note(root, "updated", version)
        _note(root, "resuming")
        _call(port, "/continue_generation")
        _note(root, "resumed", version)
        time.sleep(chance.uniform(*_ROLLOUT_S))


if __name__ == "__main__":
    _train(Path(sys.argv[1]), *map(int, sys.argv[2:]))
