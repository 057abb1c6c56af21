"""A real Slurm on hosts of the test's own. Its daemons and jobs end with the test.

Jobs in the partition `urgent` preempt those in `batch`. Processes are tracked with cgroups, as Slurm does by default.
"""

import contextlib
import os
import re
import shutil
import subprocess
import time
from pathlib import Path

from support.system import hosts
from support.system.systemd import remove_cgroup
from support.timing import MS

FREEZER = Path("/sys/fs/cgroup/freezer")
GRACE_S = 120

CONFIGURATION = """
ClusterName=test
SlurmctldHost={controller}
SlurmUser=root
AuthType=auth/none
CredType=cred/none
AuthInfo=cred_expire=5
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/spool-%n
SlurmctldPidFile={folder}/controller.pid
SlurmdPidFile={folder}/%n.pid
MailProg=/bin/true
ProctrackType=proctrack/cgroup
TaskPlugin=task/none
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SlurmdParameters=config_overrides
SchedulerParameters=sched_interval=1,batch_sched_delay=0
MessageTimeout=60
KillWait=120
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
NodeName={nodes} CPUs=4
PartitionName=batch Nodes=ALL Default=YES PriorityTier=1 GraceTime={grace_s}
PartitionName=urgent Nodes=ALL PriorityTier=2
"""

# The daemon sees only a cgroup of its own, and its death ends its PID namespace with all jobs.
CONFINED = """
echo $$ >"$1/cgroup.procs" && shift
exec setpriv --pdeathsig KILL unshare --cgroup --pid --mount-proc --fork --kill-child sh -ec '
  mount -t tmpfs tmpfs /sys/fs/cgroup
  mkdir /sys/fs/cgroup/freezer
  mount -t cgroup -o freezer cgroup /sys/fs/cgroup/freezer
  "$@" & wait' sh "$@"
"""


def missing():
    """Return what this machine lacks for it, or ""."""
    if not all(shutil.which(name, path="/usr/bin:/usr/sbin") for name in ("slurmctld", "slurmd", "sbatch")):
        return "Slurm"
    return hosts.missing() or ("" if os.access(FREEZER, os.W_OK) else "the freezer of cgroup v1")


class Slurm:
    """The cluster, as a user on the controller's host sees it. Jobs run in `folder`."""

    def __init__(self, login, folder):
        self.login, self.folder = login, folder

    def submit(self, *arguments, **variables):
        environment = self.login.environment | {name: str(value) for name, value in variables.items()}
        return self.login.run("sbatch", "--parsable", *arguments, env=environment, cwd=self.folder).strip()

    def show(self, job):
        return dict(re.findall(r"(\S+?)=(\S*)", self.login.run("scontrol", "show", "job", job)))

    def log(self, job):
        path = self.folder / f"slurm-{job}.out"
        return path.read_text(errors="replace") if path.exists() else ""

    def until(self, condition, within_s=180):
        until_s = time.monotonic() + within_s * 1000 * MS
        while not (found := condition()):
            logs = (f"{path}:\n{path.read_text(errors='replace')[-5000:]}" for path in self.folder.glob("*.out"))
            assert time.monotonic() < until_s, "\n".join(logs)
            time.sleep(200 * MS)
        return found


@contextlib.contextmanager
def slurm_on(controller, nodes, folder):
    """Yield a cluster whose nodes are idle."""
    (folder / "state").mkdir(parents=True)
    names = ",".join(node.name for node in nodes)
    text = CONFIGURATION.format(controller=controller.name, nodes=names, folder=folder, grace_s=GRACE_S)
    (folder / "slurm.conf").write_text(text)
    (folder / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")
    own = re.search(r":freezer:/(.*)", Path("/proc/self/cgroup").read_text())[1]
    with contextlib.ExitStack() as stack:
        for host in (controller, *nodes):
            host.environment["SLURM_CONF"] = str(folder / "slurm.conf")
            group = FREEZER / own / f"patchswarm-test-{os.getpid()}-{host.name}"
            group.mkdir()
            stack.callback(remove_cgroup, group)
            line = ["sh", "-c", CONFINED, "sh", group, "slurmctld" if host is controller else "slurmd", "-D"]
            with (folder / f"{host.name}.out").open("w") as log:
                daemon = host.call(subprocess.Popen, line, env=host.environment, stdout=log, stderr=log)
            stack.callback(daemon.wait)
            stack.callback(daemon.kill)
        slurm = Slurm(controller, folder)
        slurm.until(lambda: controller.run("sinfo", "--noheader", "--format=%T").split() == ["idle"], 60)
        yield slurm
