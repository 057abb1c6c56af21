"""Released programs and homes work on a head that runs all ranks, and leaves its files behind."""

import asyncio
import subprocess

import pytest
from compat.mixed_fleet import CURRENT, add, check, checkpoints, switch, until_status
from daemon.gateway.drivers.contract_engine import write_weights
from daemon.gateway.drivers.contract_sglang import ContractSglang
from daemon.node.sharded.conftest import tensors
from support.ranks.plain_job import job
from support.released import FIFTH, THIRD, released_command, released_python
from support.timing import until

pytestmark = [pytest.mark.extended, pytest.mark.slow, pytest.mark.timeout(900)]


async def test_a_released_home_trainer_pull_and_gateway(site, root, tmp_path):
    head, steps = add(site.fleet, "head", released_command(FIFTH)), checkpoints(tmp_path)
    head.start()
    socket = head.home / "patchswarm.sock"
    write_weights(root / "side", 1)
    with job(released_python(FIFTH), [socket] * 2, "qwen", root / "side") as publish:

        def leave_behind():
            for _ in range(3):
                version, share = publish(folder := next(steps))
                assert share < 0.1
            current = head.client.status("qwen").current
            assert (current.version, current.path) == (version, None)
            return version, folder

        async def served(version):
            answer = await until_status(gateway, 200, "/generate", {"text": "hi"})
            return answer.headers.get("X-Weight-Version") == str(version)

        publish(next(steps))
        head.configure({"storage": {"rebuild": "on_demand"}})
        switch(head, CURRENT)
        _, folder = leave_behind()
        pull = [*released_command(THIRD), "pull", "--stream", "qwen", "--out", root / "pulled", "--socket", socket]
        await asyncio.to_thread(subprocess.run, pull, check=True)
        assert tensors(root / "pulled") == tensors(folder)

        version, _ = leave_behind()
        engine = await site.enter(ContractSglang())
        options = ("--socket", socket, "--stream", "qwen", "--engine", "sglang", "--engine-url", engine.url)
        gateway, _ = site.start(released_command(THIRD), "gateway", *options)
        await until(lambda: served(version))
        version, _ = await asyncio.to_thread(publish, folder := next(steps))
        await until(lambda: served(version))
        check(head, version, folder)
