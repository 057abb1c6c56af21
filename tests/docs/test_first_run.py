"""The page "A first run on rented hosts", pasted into six machines behind NATs, with a real S3 server.

`scripts/suites/first_run` runs it with real verl and vLLM. Without that suite, stand-ins take their places.
"""

import asyncio
import contextlib
import os
import re
import shlex
import shutil
import socket
import subprocess
import sys
import time
import urllib.request
from pathlib import Path

import pytest
from local_fleet import COMMAND, clean_environment
from local_fleet.local_servers import S3_BUCKET, S3_ENVIRONMENT, run_seaweedfs
from support.engines import stand_in_engine
from support.timing import MS, wait_until
from wanlab import nat

from patchswarm import Client

from .markdown import ROOT, Page
from .sites import INTERNET, Internet

STEPS = 6
NO_CLOUD = {"AWS_METADATA_ENDPOINT": "http://127.0.0.1:9", "AWS_ENDPOINT_URL": "http://127.0.0.1:9"}
"""A machine without credentials must not ask a cloud's metadata address for some."""

pytestmark = [
    pytest.mark.slow,
    pytest.mark.real_start,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(bool(nat.missing()), reason=f"needs {nat.missing()}"),
    pytest.mark.skipif(not (shutil.which("haproxy") and shutil.which("weed")), reason="needs HAProxy and SeaweedFS"),
]


def block(start, **words):
    """Return the page's block that begins so, with its placeholders filled in."""
    (text,) = (each.text for each in Page("docs/first-run.md").blocks if each.text.startswith(start))
    return re.sub(r"\b[A-Z_]+\b", lambda word: words.get(word[0], word[0]), text).rstrip()


def with_python(root, trainer):
    """Return a PATH on which `python3 -m` runs the shell command `trainer` instead."""
    (root / "bin").mkdir()
    (python := root / "bin/python3").write_text(f'#!/bin/sh\n[ "$1" != -m ] || {trainer}\nexec {sys.executable} "$@"\n')
    python.chmod(0o755)
    return f"{python.parent}:{COMMAND.parent}:{os.environ['PATH']}"


def socket_of(shell):
    return shell.folder / ".patchswarm/patchswarm.sock"


def received_bytes(shell):
    """Return what a machine has downloaded from its peers, by the metric's label `scope`."""
    command = ["curl", "-sf", "--unix-socket", socket_of(shell), "http://localhost/metrics"]
    metrics = subprocess.check_output(command, text=True)
    found = re.findall(r'^patchswarm_received_bytes_total\{scope="(\w+)"\} (\S+)', metrics, re.MULTILINE)
    return {scope: float(size) for scope, size in found}


@contextlib.contextmanager
def _ready_store(scratch):
    """The first object makes SeaweedFS create volumes, which stalls writes for longer than `invite` waits."""
    with run_seaweedfs(scratch, INTERNET) as url:
        first = urllib.request.Request(
            f"{url}/{S3_BUCKET}/first", bytes(4096), {"Content-Type": "text/plain"}, method="PUT"
        )
        urllib.request.urlopen(first).close()
        wait_until(lambda: "Registered Volume 2 " in (scratch / "said").read_text())
        yield url


class Run:
    """Follows the page. `trainer` and `host` are the environments of those machines."""

    def __init__(self, root, internet, trainer, host, descriptors=()):
        async def start_store():
            return internet.enter_context(_ready_store(root / "s3"))

        self._internet = internet
        self._store = {"AWS_ENDPOINT_URL": internet.hub.run(start_store()).replace("127.0.0.1", INTERNET)}
        self.head = self._with_bucket("203.0.113.5", "head")
        self.trainer = self._with_bucket("203.0.113.6", "trainer", trainer, descriptors)
        self.europe = internet.site("203.0.113.10", ["eu-1", "eu-2"], host | NO_CLOUD)
        self.hosts = [*self.europe, *internet.site("203.0.113.20", ["asia-1"], host | NO_CLOUD)]

    def _with_bucket(self, address, name, environment=None, descriptors=()):
        environment = environment or clean_environment() | {"PATH": f"{COMMAND.parent}:{os.environ['PATH']}"}
        environment = environment | NO_CLOUD | self._store
        (shell,) = self._internet.site(address, [name], environment, open_port=7340, descriptors=descriptors)
        key, secret = S3_ENVIRONMENT["AWS_ACCESS_KEY_ID"], S3_ENVIRONMENT["AWS_SECRET_ACCESS_KEY"]
        shell.run(block("export AWS", KEY=key, SECRET=secret))
        return shell

    def _until(self, condition, *busy):
        """Wait for as long as engines take to start, while no machine fails."""

        def is_met():
            time.sleep(0.1)
            for each in (self.trainer, *self.hosts):
                is_idle = each.is_idle()
                assert not (is_idle and each in busy), f"{each.folder.name} has ended:\n{each.output[-6000:]}"
            return condition()

        wait_until(is_met, 900_000 * MS)

    def _latest(self):
        return max((each.version or 0 for each in Client(socket_of(self.trainer)).cluster_streams().streams), default=0)

    def follow(self, engine_flags=(), verl_settings=()):
        printed = self.head.run(block("patchswarm init", BUCKET=S3_BUCKET))
        assert "warning" not in printed
        *_, trainer_token, host_token = printed.split()
        for host in self.hosts:
            line = block("patchswarm serve", HOST_TOKEN=host_token)
            line = line if host in self.europe else line.replace("eu-west", "asia-south")
            host.start(f"{line} -- {shlex.join(engine_flags)}")
        self.trainer.run(block("patchswarm join", TRAINER_TOKEN=trainer_token))
        self.trainer.run(block("python3 - "))
        self.trainer.start(f"{block('python3 -m verl')} {shlex.join(verl_settings)}")

        self._until(lambda: self._latest() >= 3, self.trainer, *self.hosts)
        self.head.cut_power()
        assert self._latest() < STEPS
        lost, self.head = self.head, self._with_bucket("203.0.113.7", "new-head")
        shutil.copy(lost.folder / "head.tar.gz", self.head.folder)
        self.head.run(block("patchswarm daemon --restore"))
        self._until(self.trainer.is_idle, *self.hosts)

        assert self._latest() > STEPS
        self._until(lambda: self._serving() == [self._latest()] * len(self.hosts), *self.hosts)
        printed = self.head.run(block("patchswarm fleet"))
        assert len(re.findall(r"^(?:eu|asia)-\d .* current$", printed, re.MULTILINE)) == len(self.hosts), printed
        assert not re.search("warning|problem", printed), printed
        self._check_downloads()

    def _serving(self):
        return [each.serving for each in Client(socket_of(self.head)).fleet("policy").hosts if each.gateways]

    def _check_downloads(self):
        *europe, alone = counts = [received_bytes(each) for each in self.hosts]
        assert sum(each["site"] for each in europe) > 0.5 * alone["wan"], counts
        assert sum(each["wan"] for each in europe) < 1.5 * alone["wan"], counts


@pytest.fixture
def internet(root):
    with Internet(root) as made:
        yield made
    for log in sorted([*root.glob("*/output"), *root.glob("*/*.log"), *root.glob("*/.patchswarm/*.log")]):
        print(f"== {log.relative_to(root)}\n{log.read_text(errors='replace')[-6000:]}")  # pytest shows it for a failure


def test_with_stand_ins_the_run_outlives_its_head_and_a_site_shares_its_downloads(root, internet):
    path = with_python(root, f"exec {sys.executable} -P {Path(__file__).with_name('stand_in_trainer.py')} {STEPS}")
    environment = clean_environment() | {"PATH": f"{path}:{stand_in_engine.install(root / 'engine')}/bin"}
    Run(root, internet, environment, environment).follow()


@pytest.mark.skipif("VERL_ENVIRONMENT" not in os.environ, reason="run by scripts/suites/first_run")
def test_verl_trains_on_vllm_through_the_loss_of_the_head_and_the_hosts_end_with_its_weights(root, internet):
    import torch
    from cpu_frameworks.ray_isolation import ray_environment
    from demo_rl.verl_run import CPU_SETTINGS, CPU_VARIABLES, chatml_tokenizer
    from real_engines.install import install
    from real_engines.launch import python_path, serve_with
    from real_engines.models import write_model
    from safetensors.torch import load_file

    def tensors_in(folder):
        return {name: each for file in folder.glob("*.safetensors") for name, each in load_file(file).items()}

    model = write_model(root / "model")
    settings = f"""
        {CPU_SETTINGS} +ray_kwargs.ray_init._temp_dir={root}/ray trainer.total_training_steps={STEPS}
        actor_rollout_ref.model.path={model} data.max_response_length=16
        actor_rollout_ref.model.tokenizer_path={chatml_tokenizer(model, root / "tokenizer")}
        data.train_batch_size=4 actor_rollout_ref.actor.ppo_mini_batch_size=4
        actor_rollout_ref.actor.checkpoint.save_contents=[hf_model]
        actor_rollout_ref.actor.entropy_coeff=0.01
    """  # A random model earns no reward, so only the entropy changes its weights.
    settings = settings.replace("+actor_rollout_ref.model.override_config.attn_implementation=sdpa", "")
    arguments, host = serve_with("vllm", root / "engine")
    flags = " ".join(arguments[arguments.index("--") + 1 :])
    flags = re.sub(r"--max-model-len \d+|--enable-scale-out", "", flags).split()  # `serve` must add what verl needs
    host["PATH"] = f"{COMMAND.parent}:{install('vllm')}/bin:{os.environ['PATH']}"

    # Ray probes cloud metadata addresses, so it stays in this namespace, which has only loopback.
    internet.callback(os.close, here := os.open("/proc/self/ns/net", os.O_RDONLY))
    verl = f'exec nsenter --net=/proc/self/fd/{here} {os.environ["VERL_ENVIRONMENT"]}/bin/python -P "$@"'
    trainer = clean_environment() | CPU_VARIABLES | {"PATH": with_python(root, verl)}
    trainer |= {"PYTHONPATH": python_path(ROOT / "scripts/lib"), "VERL_USE_EXTERNAL_MODULES": "demo_rl.verl_cpu"}
    trainer.pop("PYTHONDONTWRITEBYTECODE", None)
    run = Run(root, internet, trainer | ray_environment(root / "trainer"), host, [here])
    with relayed(8100, run.trainer.place):
        run.follow(flags, settings.split())

    (saved,) = run.trainer.folder.glob(f"checkpoints/**/global_step_{STEPS}/actor/huggingface")
    trained = tensors_in(saved)
    base = tensors_in(model)
    assert any(not torch.equal(each, trained[name].bfloat16()) for name, each in base.items())
    for each in run.hosts:
        with Client(socket_of(each)).lease("policy") as lease:
            served = tensors_in(lease.path)
        assert served.keys() >= base.keys()
        assert all(torch.equal(served[name], trained[name].bfloat16()) for name in base)
    assert "patchswarm/patch_bytes" in run.trainer.output


@contextlib.contextmanager
def relayed(port, place):
    """Pass connections to a loopback port of this namespace on to the same port in `place`."""
    tasks = set()

    async def copy(reader, writer):
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while data := await reader.read(1 << 16):
                writer.write(data)
                await writer.drain()

    async def relay(reader, writer):
        tasks.add(asyncio.current_task())
        with contextlib.closing(writer), contextlib.suppress(OSError):
            answers, requests = await asyncio.open_connection("127.0.0.1", port)
            await asyncio.gather(copy(reader, requests), copy(answers, writer))

    async def stop():
        server.close()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    server = place.run(asyncio.start_server(relay, sock=socket.create_server(("127.0.0.1", port))))
    try:
        yield
    finally:
        place.run(stop())
