"""Run `patchswarm serve` as a process, and look at it from outside."""

import asyncio
import contextlib
import json
import subprocess
import uuid
from pathlib import Path

import aiohttp
from local_fleet import COMMAND, free_port
from support.timing import PATIENCE_S, until


def parents():
    """Return the parent of each live process, except the fork server of a `serve`."""
    found = {}
    for entry in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError, ValueError):
            name, _, rest = (entry / "stat").read_bytes().rpartition(b")")
            state, parent = rest.split()[:2]
            if state != b"Z" and not name.endswith(b"(fork-server"):
                found[int(entry.name)] = int(parent)
    return found


def descendants(pid):
    table, found = parents(), [pid]
    for each in found:
        found += [child for child, parent in table.items() if parent == each]
    return found[1:]


def alive(pids):
    return sorted(parents().keys() & set(pids))


def command_of(pid):
    """Return a process's arguments. A forked daemon or engine and its keeper have only one that tells which."""
    with contextlib.suppress(OSError):
        if word := {"daemon\n": "daemon", "engine\n": "--port"}.get(Path(f"/proc/{pid}/comm").read_text()):
            return [word]
        return Path(f"/proc/{pid}/cmdline").read_text().split("\0")
    return []


class Serve:
    """One `patchswarm serve`. The engine's output is in `output`, and the rest in `log`."""

    def __init__(self, folder, arguments, environment, within_s=PATIENCE_S, command=(COMMAND,)):
        self.url, self._within_s = f"http://127.0.0.1:{free_port()}", within_s
        name = uuid.uuid4().hex[:4]
        self._output, self._log = folder / f"engine-{name}.log", folder / f"serve-{name}.log"
        line = [*command, "serve", "--gateway-listen", self.url.removeprefix("http://"), *map(str, arguments)]
        with self._output.open("wb") as output, self._log.open("wb") as log:
            self.process = subprocess.Popen(
                line, cwd=folder, env=environment, stdin=subprocess.DEVNULL, stdout=output, stderr=log
            )

    async def __aenter__(self):
        self.session = aiohttp.ClientSession()
        return self

    async def __aexit__(self, kind, *_):
        await self.session.close()
        self.process.kill()
        self.process.wait()
        if kind:
            print(self.output[-6000:], self.log[-6000:])

    @property
    def output(self):
        return self._output.read_text(errors="replace")

    @property
    def log(self):
        return self._log.read_text(errors="replace")

    def keeper_of(self, word):
        """Return the keeper of the child with this argument, followed by that child and all its descendants."""
        own = [pid for pid, parent in parents().items() if parent == self.process.pid]
        return next(([pid, *descendants(pid)] for pid in own if word in command_of(pid)), [])

    async def until(self, condition, *, running=True):
        """Wait as `timing.until` does, but fail at once if `serve` should be `running` and has ended."""

        async def look():
            has_ended = self.process.poll() is not None
            found = await result if asyncio.iscoroutine(result := condition()) else result
            assert found or not (running and has_ended)
            return found

        return await until(look, self._within_s)

    async def ended(self):
        await self.until(lambda: self.process.poll() is not None, running=False)
        return self.process.returncode

    async def ask(self, path, body=None):
        async with self.session.request("GET" if body is None else "POST", self.url + path, json=body) as response:
            return response.status, json.loads(await response.read())

    async def answering(self, path, condition):
        """Wait until an answer meets `condition(code, body)`, and return its body."""

        async def look():
            with contextlib.suppress(aiohttp.ClientError):
                return condition(*(answer := await self.ask(path))) and answer

        return (await self.until(look))[1]

    async def serving(self, version, starts=1):
        """Wait until this version is served by the engine of this start, and return the status."""

        def is_served(_code, status):
            started = sum(move["method"] == "start" for move in status["moves"])
            return status["ready"] and started >= starts and status["moves"][-1]["version"] == version

        return await self.answering("/patchswarm/status", is_served)
