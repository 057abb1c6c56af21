"""A patchswarm head beside a Slurm cluster of two nodes, on which jobs run serve.sbatch."""

import contextlib
import json
import re
from functools import partial
from pathlib import Path

import pytest
from local_fleet import COMMAND
from support.engines import stand_in_engine
from support.system import slurm as cluster
from support.system.hosts import head_on, hosts_of

SCRIPT = Path(__file__).parents[3] / "scripts/deploy/slurm/serve.sbatch"
REQUEST = {"model": "qwen", "prompt": "a", "max_tokens": 1}


class Site:
    """A head and a cluster. `local` is one path, but each node's own disk."""

    def __init__(self, root, slurm, head, nodes):
        self.root, self.slurm, self.head, self.nodes = root, slurm, head, nodes
        self.token = head.invite("--uses", "10")
        self.local, self.hold = root / "local", root / "hold"
        self.engines = stand_in_engine.install(root / "env")

    def publish(self, number):
        folder = self.root / f"step-{number}"
        folder.mkdir()
        (folder / "weights.txt").write_text(str(number))
        (folder / "config.json").write_text("{}")
        self.head.publish(folder, "qwen")

    def submit(self, resources, *arguments, **variables):
        variables = {
            "PATH": f"{COMMAND.parent}:/usr/bin:/bin",
            "HOME": self.root,
            "PATCHSWARM_JOIN_TOKEN": self.token,
            "PATCHSWARM_SLURM_DIR": self.local,
        } | variables
        common = "--site", "b", "--stream", "qwen", "--engine-env", self.engines
        return self.slurm.submit(*resources.split(), SCRIPT, *common, *arguments, **variables)

    def gateway(self, job, version, run=0):
        """Wait until this run of a job serves a version, and return a function that sends it a request."""

        def ready():
            shown = self.slurm.show(job)
            if (shown["JobState"], shown["Restarts"]) != ("RUNNING", str(run)):
                return None
            node = next(each for each in self.nodes if each.name == shown["BatchHost"])
            ports = re.findall(r'(?m)^0: .*"gateway ready".*?"listen":"127.0.0.1:(\d+)"', self.slurm.log(job))
            with contextlib.suppress(ConnectionError, IndexError):
                send = partial(node.send, int(ports[-1]))
                status = send("/patchswarm/status")()[1]
                if status["ready"] and status["moves"][-1]["version"] == version:
                    return send
            return None

        return self.slurm.until(ready)

    def events(self, job, name):
        """Return what the stand-ins have printed."""
        lines = re.findall(rf'(?m)^\d: (\{{"{name}".*)', self.slurm.log(job))
        return [json.loads(line)[name] for line in lines]

    def ended(self, job):
        self.slurm.until(lambda: self.slurm.show(job)["JobState"] in {"FAILED", "CANCELLED", "COMPLETED"})
        shown = self.slurm.show(job)
        return shown["JobState"], int(shown["ExitCode"].partition(":")[0]), int(shown["Restarts"])

    def held_request(self, send):
        self.hold.touch()
        answer = send("/v1/completions", REQUEST)
        self.slurm.until(lambda: send("/patchswarm/status")()[1]["active_requests"])
        return answer


@contextlib.contextmanager
def site_in(root):
    if lacking := cluster.missing():
        pytest.skip(f"needs {lacking}")
    with (
        hosts_of(root, "login", "n1", "n2") as (login, *nodes),
        head_on(login, root) as head,
        cluster.slurm_on(login, nodes, root / "slurm") as slurm,
    ):
        yield Site(root, slurm, head, nodes)
