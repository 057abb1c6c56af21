"""With real daemons: only complete checkpoints become versions, and a trainer's steps stay small."""

import json
from argparse import Namespace

import numpy as np
import pytest
from support.checkpoints import files_of, model, weights, write

from patchswarm import Publisher
from patchswarm.daemon.errors import Exit
from patchswarm.daemon.ipc.errors import BadSourceError, VersionNotReadyError
from patchswarm.daemon.trainer.slime.exporter import Exporter, Options
from patchswarm.integrations.slime import publish_weights, wait_for_weights

pytestmark = pytest.mark.extended


def small(folder, seed=0, **options):
    return write(folder, model(seed=seed, layers=1, width=16), **options)


@pytest.mark.parametrize(
    ("shards", "lost", "says"),
    [
        (2, "model-00002-of-00002.safetensors", "missing model-00002-of-00002"),
        (1, "model.safetensors", "no weight file"),
    ],
)
def test_an_incomplete_checkpoint_is_refused_on_every_path(fleet, stream, tmp_path, shards, lost, says):
    head, folder = fleet.head, small(tmp_path / "step", shards=shards, side={"training_args.bin": b"x"})
    publisher = Publisher(stream, client=head.client)
    publisher.publish(folder)
    (folder / lost).unlink()
    with pytest.raises(BadSourceError, match=says):
        head.client.publish(folder, stream=stream)
    with pytest.raises(BadSourceError, match=f"{folder} .*complete.*{says}"):
        publisher.publish(folder)
    refused = head.command("publish", folder, "--stream", stream, expect=Exit.BAD_INPUT).stderr
    assert says in refused
    assert "--allow-incomplete" in refused
    assert head.publish(folder, stream, "--allow-incomplete")["version"] == 2
    assert publisher.publish(folder, allow_incomplete=True) == 3


def test_emptied_tensors_are_refused_and_a_vanished_one_is_named(fleet, stream, tmp_path):
    head, tensors = fleet.head, model(layers=1, width=16)
    head.client.publish(write(tmp_path / "whole", tensors), stream=stream)
    del tensors["layers.0.norm.weight"]
    (warning,) = head.client.publish(write(tmp_path / "fewer", tensors), stream=stream).warnings
    assert "layers.0.norm.weight" in warning
    folder = write(tmp_path / "empty", tensors | {"embed.weight": weights((0,), np.random.default_rng(0))})
    assert "embed.weight" in head.command("publish", folder, "--stream", stream, expect=Exit.BAD_INPUT).stderr
    assert head.publish(folder, stream, "--allow-incomplete")["version"] == 3


def test_optimizer_state_is_published_with_a_warning_unless_it_is_excluded(fleet, stream, tmp_path):
    head, folder = fleet.head, small(tmp_path / "step", side={"optimizer.pt": b"x"})
    truth = files_of(folder)
    warning = head.command("publish", folder, "--stream", stream).stderr
    assert all(each in warning for each in ("optimizer.pt", "--weights-only", "--exclude GLOB"))
    fleet.check(head, stream, 1, truth)
    del truth["optimizer.pt"]
    for flags in (["--weights-only"], ["--exclude", "*.pt"]):
        result = json.loads(head.command("publish", folder, "--stream", stream, "--json", *flags).stdout)
        assert result["warnings"] == []
        fleet.check(head, stream, result["version"], truth)


@pytest.mark.parametrize("kind", ["llama", "qwen3_moe"])
def test_a_live_model_follows_its_base_folder_as_a_small_step(fleet, stream, tmp_path, kind):
    from support.trainers.hf_models import load, save_base, step, tokenizer

    base = save_base(tmp_path / "base", kind, hidden_size=256, vocab_size=2048)
    publisher = Publisher(stream, client=fleet.head.client)
    publisher.publish(base)
    publisher.publish_model(step(load(base), 2e-7), tokenizer=tokenizer())
    assert 0 < publisher.last.patch_bytes < publisher.last.full_bytes / 50


@pytest.mark.parametrize("steps", [1, 3])
def test_engines_wait_for_the_bytes_of_a_restarted_slime_run(fleet, stream, tmp_path, monkeypatch, steps):
    args = Namespace(patchswarm_stream=stream, patchswarm_socket=fleet.head.home / "patchswarm.sock")
    out = tmp_path / "out"
    with Exporter(fleet.nodes["west"].client, stream, out, Options()) as exporter:
        for number in range(1, steps + 1):
            publish_weights(args, small(tmp_path / "old" / f"weight_v{number:06}", number), [])
            exporter.step(120)
            wait_for_weights(out, number)
        new = small(tmp_path / "new" / "weight_v000001", 9)
        publish_weights(args, new, [])
        monkeypatch.setenv("PATCHSWARM_WAIT_S", "0s")
        with pytest.raises(VersionNotReadyError, match="earlier run"):
            wait_for_weights(out, 1)
        exporter.step(120)
        wait_for_weights(out, 1)
    assert files_of(out / "weight_v000001") == files_of(new)


def test_a_background_publish_survives_a_killed_daemon(own_fleet, stream):
    head = own_fleet.head
    publisher = Publisher(stream, client=head.client, retry_s=240)
    publisher.publish({"x": np.zeros(8)})
    head.kill()
    future = publisher.publish_async({"x": np.ones(8)})
    head.start()
    assert future.result() == 2
    with head.client.tensors(stream) as tensors:
        assert tensors["x"].tolist() == [1] * 8
