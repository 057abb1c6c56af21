"""A new host with a real engine relies on another host's delta check. Loads are counted in the engine's own log."""

import re

import pytest
from daemon.single import member_of
from real_engines import models
from real_engines.launch import serve_with
from support.daemons.serving import Serve

from .conftest import LOADS, output, probe

SETUPS = ("served",)


@pytest.mark.real_start
async def test_a_new_host_loads_once_and_rebuilds_nothing(setup, head, root):
    kind, hosts = setup.split("-")[0], head.node.service.hosts
    first = models.write_model(root / "first")
    second = models.write_step(first, root / "second", seed=1)
    await head.publish("qwen", first)

    async def run_host(name, version, steps):
        """Return the outputs at each version, the number of loads, and whether the files were rewritten."""
        (own := root / name).mkdir()
        arguments, environment = serve_with(kind, own)
        environment["XDG_CACHE_HOME"] = str(own / "cache")
        arguments = ["--home", own / "none", "--stream", "qwen", *arguments]
        async with (
            member_of(head, own, pending_share=1000.0) as member,
            Serve(own, ["--socket", member.config.local.socket, *arguments], environment, 900) as serve,
        ):
            if name == "witness":
                await hosts.set_witness(member.node.driver.node.hex(), granted=True)
            outputs, files = [], set()
            for number, step in enumerate([None, *steps], version):
                if step:
                    await head.publish("qwen", step)
                await serve.serving(number, starts=0)
                outputs.append(output((await serve.ask("/v1/completions", probe(model="qwen")))[1]))
                found = sorted(member.config.storage.slot_dir.rglob("*.safetensors"))
                files.add(tuple((path, path.stat().st_mtime_ns) for path in found))
            await serve.until(lambda: hosts.vouches().vouched)
            keys = re.findall(r"delta check.*id\W+(\w{32})", serve.log)
            assert set(keys) == {hosts.vouches().vouched[0].key.hex()}
            return outputs, len(re.findall(LOADS[kind], serve.output + serve.log)), len(files) > 1

    (one, two), *cost = await run_host("witness", 1, [second])
    assert (one != two, cost) == (True, [2, True])
    assert await run_host("new", 2, [first, second]) == ([two, one, two], 1, False)
