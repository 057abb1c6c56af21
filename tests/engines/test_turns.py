"""Two real engines under `patchswarm serve` take turns to restart."""

import pytest
from daemon.single import EACH_STEP, member_of
from real_engines import models
from real_engines.launch import serve_with
from support.daemons.serving import Serve

from .conftest import output, probe

SETUPS = ("served",)


@pytest.mark.real_start
async def test_one_engine_serves_while_the_other_restarts_and_a_request_waits_for_it(setup, head, root):
    kind = setup.split("-")[0]
    first = models.write_model(root / "first")
    second = models.write_step(first, root / "second", seed=1)
    (second / "chat_template.jinja").write_text("{{ messages[0].content }}")

    async def generate(serve, **constraint):
        status, answer = await serve.ask("/v1/completions", probe(model="qwen", weight_version=constraint))
        assert status == 200, answer
        return answer["weight_version"], output(answer)

    def start():
        arguments, environment = serve_with(kind, root)
        outside = "--home", root / "none", "--stream", "qwen", "--socket", member.config.local.socket
        return Serve(root, [*outside, *arguments], environment | {"XDG_CACHE_HOME": str(root / "cache")}, 900)

    await head.publish("qwen", first)
    async with member_of(head, root, **EACH_STEP) as member, start() as a:
        await a.serving(1, starts=0)
        async with start() as b:
            await b.serving(1, starts=0)
            old = await generate(a)
            await head.publish("qwen", second)
            (early,) = await a.until(lambda: [each for each in (a, b) if "draining the engine" in each.log])
            late = b if early is a else a
            assert await generate(late) == old
            new = await generate(early, wait_s=290)
            assert (new[0], new[1] != old[1]) == ("2", True)
            assert await generate(late, min_version=2, wait_s=290) == new
            for serve in (a, b):
                assert "check that the engine is running" not in serve.log
