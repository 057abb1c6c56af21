"""The documented script of a trainer, under a real Slurm whose four nodes share $HOME."""

import contextlib
import json
import re
from pathlib import Path

import pytest
from daemon.node.sharded.conftest import tensors
from local_fleet import COMMAND, Node
from support.system import slurm as cluster
from support.system.hosts import head_on, hosts_of

pytestmark = [pytest.mark.slow, pytest.mark.real_start, pytest.mark.timeout(900)]

PAGE = Path(__file__).parents[2] / "docs/scheduled-trainers.md"
TRAINER = """
import json, os, signal, socket, threading
import torch, torch.distributed as dist
from safetensors.torch import load_file, save_file
from patchswarm import Publisher

stopped = threading.Event()
signal.signal(signal.SIGTERM, lambda *_: stopped.set())
dist.init_process_group("gloo")
torch.manual_seed(0)
model, publisher = torch.nn.Linear(2000, 1500).bfloat16(), Publisher("qwen")
if resumes := os.path.exists("model.safetensors"):
    model.load_state_dict(load_file("model.safetensors"))
parallel = torch.nn.parallel.DistributedDataParallel(model)

def step():
    model.weight.data.view(torch.int16).add_(torch.rand(1500, 2000) < 0.002)
    version = publisher.publish_model(parallel)
    if not dist.get_rank():
        save_file(model.state_dict(), "model.safetensors")
    os.write(1, f"step {json.dumps([version, socket.gethostname(), publisher.last.ratio])}\\n".encode())

step()
publisher.wait_fleet(until="committed", timeout_s=120)
while not (resumes or stopped.wait(0.1)):
    pass
step()
dist.destroy_process_group()
"""


def test_a_job_that_is_requeued_onto_other_nodes_goes_on_with_small_patches(root):
    pytest.importorskip("torch")
    if lacking := cluster.missing():
        pytest.skip(f"needs {lacking}")
    with (
        hosts_of(root, "login", "n1", "n2", "n3", "n4") as (login, *nodes),
        head_on(login, root) as head,
        cluster.slurm_on(login, nodes, root / "slurm") as slurm,
        contextlib.ExitStack() as stack,
    ):
        host = Node(root, "host", "b", f"{login.address}:7341")
        login.call(host.join, head.invite())
        stack.callback(host.kill)
        login.call(host.start)
        (slurm.folder / "train.py").write_text(TRAINER)
        (slurm.folder / "train.sbatch").write_text(re.search(r"(?s)```sh\n(#!.*?)```", PAGE.read_text())[1])
        job = slurm.submit(
            "--nodes=2",
            "--exclusive",
            "train.sbatch",
            PATH=f"{COMMAND.parent}:/usr/bin:/bin",
            HOME=root,
            TMPDIR=root / "local",
            PATCHSWARM_JOIN_TOKEN=head.invite("--publish", "qwen"),
        )

        def steps():
            return sorted(json.loads(each) for each in re.findall(r"(?m)^step (.*)", slurm.log(job)))

        def has_ended():
            return slurm.show(job)["JobState"] in {"COMPLETED", "FAILED"}

        slurm.until(lambda: len(steps()) == 2 or has_ended(), 400)
        assert steps(), slurm.log(job)
        login.run("scontrol", "update", "NodeName=n1,n2", "State=DRAIN", "Reason=test")
        login.run("scontrol", "requeue", job)
        slurm.until(has_ended, 400)

        assert slurm.show(job).items() >= {"JobState": "COMPLETED", "Restarts": "1"}.items(), slurm.log(job)
        ran = " ".join(f"{version}:{node}" for version, node, _ in steps())
        assert ran == "1:n1 1:n2 2:n1 2:n2 3:n3 3:n4 4:n3 4:n4", slurm.log(job)
        assert all(ratio > 100 for version, _, ratio in steps() if version > 1), slurm.log(job)
        assert host.client.wait("qwen", 4, 120), "although all trainer nodes have stopped"
        with host.client.lease("qwen", 4) as lease:
            assert tensors(lease.path) == tensors(slurm.folder) != {}
        shares = [bytes_in(root / node.name, "*/*/slots/.shares/**/*") for node in nodes]
        assert all(2e6 < each < 4.5e6 for each in shares), shares
        assert bytes_in(head.home, "slots/**/*") + bytes_in(head.home, "chunks/**/*") < 6e5
        assert not (root / ".patchswarm").exists()


def bytes_in(folder, pattern):
    return sum(path.stat().st_size for path in folder.glob(pattern) if path.is_file())
