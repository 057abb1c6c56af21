"""`patchswarm serve` gives its engine the room that its adapters need."""

import json
import re
from types import SimpleNamespace

import pytest
from daemon.gateway.drivers.contract_engine import write_weights
from daemon.serve.hosts import REQUEST, cluster_of, events, generated
from support.engines import stand_in_engine

from patchswarm.daemon.ipc.engine_settings import Declaration, EngineSettings
from patchswarm.daemon.serve.adapter_room import AdapterRoom
from patchswarm.daemon.serve.declared import DeclaredStarts
from patchswarm.daemon.serve.engine import EngineSupervisor, _End
from patchswarm.daemon.serve.engine_command import EngineCommand


@pytest.mark.parametrize(
    ("kind", "count", "ranks", "own", "added"),
    [
        ("vllm", 1, [], "", "--max-lora-rank 16 --max-loras 4 --max-cpu-loras 65"),
        ("vllm", 3, [8, 33, 4096], "", "--max-lora-rank 64 --max-loras 8 --max-cpu-loras 67"),
        ("vllm", 1, [32], "--max_lora_rank=8 --max-loras 100", "--max-cpu-loras 100"),
        ("vllm", 2, [32], "--max-cpu-loras 2", "--max-lora-rank 32"),
        ("vllm", 0, [], "", ""),
        ("sglang", 2, [32], "", "--max-lora-rank 32 --lora-target-modules all"),
        ("sglang", 2, [], "--lora-target-modules o_proj", "--max-lora-rank 16"),
        ("sglang", 2, [32], "--lora-paths a=/a", ""),
    ],
)
def test_the_limits_fit_the_adapters_and_the_users_own_stand(tmp_path, kind, count, ranks, own, added):
    command = EngineCommand.of(kind, stand_in_engine.install(tmp_path), own.split(), name="m", adapters=bool(count))
    line = " ".join(command.with_room(AdapterRoom(kind, count).choose(ranks, command.fixed, 0.0)).arguments)
    assert re.sub("--enable-lora|--served-model-name m", "", line.replace(own, "")).split() == added.split()


def test_a_rank_that_does_not_start_gives_way_to_the_next_and_is_tried_again_later():
    room, ranks = AdapterRoom("vllm", 1), [32, 512]
    room.choose(ranks, (), 0.0)
    assert room.failed("no memory", hopeless=False)
    assert room.choose(ranks, (), 0.0) == {"max-lora-rank": 32, "max-loras": 4, "max-cpu-loras": 65}
    room.served(0.0)
    assert room.obstacle(512, ranks, (), 599.0).endswith("512 --max-loras 4 --max-cpu-loras 65 failed: no memory")
    assert [room.change(ranks, (), now_s) for now_s in (599.0, 600.0)] == ["", "--max-lora-rank 512"]
    assert room.obstacle(64, ranks, (), 0.0) is None


def test_slots_that_do_not_start_get_one_more_try():
    room, changes = AdapterRoom("vllm", 1), []
    for now_s in 0.0, 1e5:
        assert "max-loras" in room.choose([], (), now_s)
        assert room.failed("no memory", hopeless=False)
        assert room.choose([], (), now_s) == {"max-lora-rank": 16, "max-cpu-loras": 65}
        room.served(now_s)
        changes += [room.change([], (), now_s + later_s) for later_s in (1.0, 1e5)]
    assert changes == ["", "--max-loras 4", "", ""]


@pytest.mark.parametrize(("has_failed", "rank", "length"), [(False, 16, 99999), (True, 64, None)])
def test_a_new_rank_is_blamed_first_unless_the_settings_have_failed_before(has_failed, rank, length):
    host = SimpleNamespace(_room=AdapterRoom("vllm", 1), _declared=DeclaredStarts("vllm"))
    declaration = Declaration(EngineSettings(max_model_len=99999), binding=True)
    host._room.choose([16], (), 0.0)
    host._room.served(0.0)
    if has_failed:
        host._declared.choose(declaration, (), 0.0)
        host._declared.failed("no memory", hopeless=False)
        host._declared.choose(declaration, (), 0.0)
        host._declared.served(0.0)

    def start():
        return host._room.choose([16, 64], (), 100.0)["max-lora-rank"], host._declared.choose(declaration, (), 100.0)

    assert start() == (64, {"max_model_len": 99999})
    assert EngineSupervisor._blames_options(host, _End("no memory", code=1))
    assert start() == (rank, {"max_model_len": length} if length else {})


@pytest.mark.slow
async def test_a_host_restarts_for_a_higher_rank_and_outlives_one_that_cannot_start(root):
    async def publish(stream, rank):
        folder = write_weights(root / f"{stream}-{rank}", rank)
        (folder / "adapter_config.json").write_text(json.dumps({"r": rank}))
        await cluster.head.publish(stream, folder)

    async def answer(stream):
        waiting = {"model": stream, "weight_version": {"min_version": 1, "wait_s": 60}}
        return (await serve.ask("/v1/completions", REQUEST | waiting))[1]["choices"][0]["text"].strip()

    def ranks():
        return [
            int(line[line.index("--max-lora-rank") + 1]) for line in (e["started"] for e in events(serve, "started"))
        ]

    async with cluster_of(root) as cluster:
        await cluster.publish()
        await publish("sweep-a", 32)
        async with cluster.serve("--max-starts", "1", "--lora", "sweep-*") as serve:
            await serve.until(lambda: "gateway ready" in serve.log)
            assert (await answer("sweep-a"), ranks()) == ("32", [32])
            await publish("sweep-b", 64)
            assert (await answer("sweep-b"), ranks()) == ("64", [32, 64])
            assert "version refused" not in serve.log

            await publish("sweep-c", 256)
            await serve.answering("/patchswarm/status", lambda _, it: stand_in_engine.NO_ROOM in str(it["streams"]))
            assert (await answer("sweep-b"), await generated(serve), ranks()) == ("64", (1, 1), [32, 64, 256, 64])
