"""slime's deltas and folders on real daemons that have one slot."""

import asyncio

import pytest
from daemon.single import EACH_STEP, head_of, member_of
from support.checkpoints import files_of
from support.trainers.slime_fleet import Trainer

from patchswarm import Client
from patchswarm.daemon.trainer.slime.exporter import Exporter, Options
from patchswarm.daemon.trainer.slime.reader import applied


@pytest.mark.extended
@pytest.mark.parametrize("run", [3], indirect=True)
async def test_deltas_are_published_and_exported_without_blocking_the_slot(root, run, tmp_path):
    slime = Trainer(tmp_path / "deltas", run.bytes())

    def train(trainer, engine):
        trainer.publish(run.base, stream="qwen", label="weight_v000000")
        with Exporter(engine, "qwen", tmp_path / "out", Options()) as exporter:
            assert exporter.step(60).number == 0
            for number in (1, 2):
                truth = run.step()
                folder = slime.publish(run.bytes())
                with applied(folder, trainer, "qwen", tmp_path / "staging") as checkpoint:
                    trainer.publish(checkpoint, stream="qwen", label=folder.name)
                assert exporter.step(60).number == number
                assert files_of(tmp_path / "out" / folder.name) == files_of(truth)

    async with head_of(root, **EACH_STEP | {"slots": 1}) as head, member_of(head, root) as host:
        await asyncio.to_thread(train, Client(head.config.local.socket), Client(host.config.local.socket))
