"""Versions keep the served checkpoint's scales while the weights fit them, and a stream keeps its rule."""

import hashlib
import json
import shutil

import numpy as np
import pytest
from click.testing import CliRunner
from safetensors.torch import save_file
from support.daemons.local_service import STREAM
from support.daemons.trainer_head import tensors_of
from support.trainers.hf_models import torch
from workloads.quantized_checkpoints import FORMATS, read_dequantized, read_tensors, write_like, write_quantized

from patchswarm import Publisher
from patchswarm.daemon.cli.app import main
from patchswarm.daemon.errors import BadInputError
from patchswarm.daemon.ipc.errors import UnavailableError
from patchswarm.daemon.ipc.scale_rule import NoRule, Rule
from patchswarm.daemon.trainer.export.reference import Reference
from patchswarm.daemon.trainer.quantization import scaling
from patchswarm.storage.checkpoint.completeness import check_complete
from patchswarm.storage.checkpoint.reader import scan
from patchswarm.storage.patch.diagnosis import explain_large_patch

MODULE = "model.layers.0.self_attn.o_proj."
WEIGHT = MODULE + "weight"
RELEASED = {
    "fp8": "d40c0137dfd5345d",
    "mxfp8": "80c640bf35d5fd1f",
    "nvfp4": "44e00e918a7bbca9",
    "int4": "da7e10413c247a03",
}
"""The SHA-256 of the file that 0.4.0 writes for `weights(1)`, like a checkpoint of `weights(0)`."""


def weights(seed):
    uniform = np.frombuffer(hashlib.shake_128(bytes([seed])).digest(4 << 15), np.int8).reshape(4, 128, 256)
    return torch.from_numpy(uniform.sum(0) / 2**13)


def saved(folder, weight):
    folder.mkdir()
    save_file({WEIGHT: weight.bfloat16()}, folder / "model.safetensors")
    (folder / "config.json").write_text("{}")
    return folder


def edit(folder, **tensors):
    changed = {MODULE + key: each for key, each in tensors.items()}
    save_file(read_tensors(folder) | changed, folder / "model.safetensors")


@pytest.fixture
def served(tmp_path):
    return lambda name: write_quantized(saved(tmp_path / "plain", weights(0)), tmp_path / "served", name)


@pytest.fixture
def restarted(head, staging):
    return lambda: Publisher(STREAM, client=head.client, staging=staging)


def command(head, folder, reference, *flags):
    arguments = ["publish", str(folder), "--stream", STREAM, "--quantize-like", str(reference), *flags]
    return json.loads(CliRunner().invoke(main, [*arguments, "--socket", str(head.socket), "--json"]).stdout)


@pytest.mark.parametrize("name", FORMATS)
def test_untrained_weights_keep_their_bytes_and_others_are_as_exact_as_with_fresh_scales(
    publisher, head, served, tmp_path, name
):
    reference, (kind, values_key, scales_key, _) = served(name), FORMATS[name]
    stored = read_tensors(reference)
    values, scales = stored[MODULE + values_key], stored[MODULE + scales_key]
    codes = values.view(torch.uint8)
    codes[:2] = 0x88 if kind.endswith("4") else 0x80  # groups of zeros, which are negative except in INT4
    codes[2] = 0x9B if kind.endswith("4") else 0x62  # low peaks, as GPTQ leaves them
    if kind != "fp8":
        scales.view(torch.uint8)[0] = 0
    if kind == "int4":
        scales[3] *= -1  # as AutoRound has them
    edit(reference, **{values_key: values, scales_key: scales})
    publisher.publish(read_dequantized(reference, name), quantize_like=reference)
    assert tensors_of(head.path()) == tensors_of(reference)

    shutil.rmtree(reference)
    for size in (0.003, 0.8, 1, 40):
        trained = saved(tmp_path / f"trained{size}", weight := size * weights(1))
        publisher.publish(trained, quantize_like=reference)
        both = head.path(), write_quantized(trained, tmp_path / f"fresh{size}", name)
        ours, fresh = (read_dequantized(each, name)[WEIGHT] for each in both)
        assert (ours - weight).norm() < 1.03 * (fresh - weight).norm()


def test_a_trainer_that_imitates_int4_gets_its_own_rounding_near_the_served_weights(publisher, head, served, tmp_path):
    reference = served("int4_qat")
    trained = saved(tmp_path / "trained", read_dequantized(reference, "int4_qat")[WEIGHT] + weights(1) / 100)
    publisher.publish(trained, quantize_like=reference)
    assert tensors_of(head.path()) == tensors_of(write_quantized(trained, tmp_path / "fresh", "int4_qat"))


@pytest.mark.parametrize("shape", [(1, 2), (128, 1), ()])
def test_an_fp8_scale_stays_until_a_value_no_longer_fits(publisher, head, served, shape):
    edit(reference := served("fp8_compressed"), weight_scale=torch.full(shape, scale := 3 / 2**14))
    for peak, factor in ((300, 1), (460, 1), (470, 2), (920, 2), (940, 4), (460, 1)):
        (weight := weights(0))[0, 0] = peak * scale
        publisher.publish({WEIGHT: weight}, quantize_like=reference)
        stored = read_tensors(head.path())
        first, *others = stored[MODULE + "weight_scale"].flatten().tolist()
        assert [first, *others] == [factor * scale] + [scale] * len(others)
        assert float(stored[WEIGHT][0, 0]) * factor == pytest.approx(peak, rel=0.04)


@pytest.mark.parametrize("shape", [(1, 2), (128, 1), ()])
def test_fp8_values_without_their_scales_and_diverged_weights_are_refused(publisher, served, tmp_path, shape):
    edit(reference := served("fp8_compressed"), weight_scale=torch.full(shape, 3 / 2**14))
    bare = read_tensors(reference)[WEIGHT].float()
    for source in ({WEIGHT: bare + weights(1)}, saved(tmp_path / "bare", bare)):
        with pytest.raises(BadInputError, match="without their scales"):
            publisher.publish(source, quantize_like=reference)
    for value in (torch.nan, -torch.inf):
        (weight := weights(1) * 7000)[-1, -1] = value
        with pytest.raises(BadInputError, match="NaN or infinite"):
            publisher.publish({WEIGHT: weight}, quantize_like=reference)


@pytest.mark.parametrize("name", ["fp8_compressed", "int4"])
def test_a_forgotten_option_is_named(publisher, served, tmp_path, name):
    publisher.publish(reference := served(name))
    scales = {key: each for key, each in read_tensors(reference).items() if "scale" in key}
    with pytest.raises(BadInputError, match="in quantize_like"):
        publisher.publish_model(scales | read_tensors(tmp_path / "plain"))
    with scan(reference) as old, scan(tmp_path / "plain") as new:
        assert "--quantize-like" in check_complete(new, old.layout)[-1]


def test_a_tensor_s_scale_is_large_enough_for_its_values_to_survive_fp16(publisher, head, served):
    edit(reference := served("fp8_compressed"), weight_scale=torch.tensor(3 / 2**18))
    publisher.publish({WEIGHT: weights(0) / 16}, quantize_like=reference)
    assert read_tensors(head.path())[MODULE + "weight_scale"] == 3 / 2**15
    assert "untrained, because engines can patch FP8 per tensor" in publisher.last.warnings[0]


def test_a_stream_is_told_once_that_fused_projections_get_one_scale(restarted, served):
    reference, stored, plain = served("fp8_compressed"), {}, {}
    for key, scale in (("q", 0.001), ("k", 0.003)):
        plain[name := WEIGHT.replace("o_proj", f"{key}_proj")] = weights(0)
        stored |= {name: (weights(0) / scale).to(torch.float8_e4m3fn), f"{name}_scale": torch.tensor(scale)}
    save_file(stored, reference / "model.safetensors")
    for publisher, count in ((first := restarted(), 1), (first, 0), (restarted(), 0)):
        publisher.publish(plain, quantize_like=reference)
        assert ["1 weight (model.layers.0.self_attn.q_" in each for each in publisher.last.warnings] == [True] * count


@pytest.mark.parametrize("name", ["fp8", "int4"])
def test_a_trainer_that_fake_quantizes_is_told_how_to_get_fresh_scales(
    restarted, head, served, tmp_path, monkeypatch, caplog, name
):
    reference, trained = served(name), saved(tmp_path / "trained", weights(1))
    for rule in ("", "", "fresh", "", "served"):
        monkeypatch.setenv("PATCHSWARM_SCALES", rule)
        restarted().publish(trained, quantize_like=reference)
    files = [hashlib.sha256((head.path(n) / "model.safetensors").read_bytes()).hexdigest()[:16] for n in range(1, 6)]
    assert files[0] == files[1] == files[4] != files[2] == files[3] == RELEASED[name]
    assert caplog.text.count("PATCHSWARM_SCALES=fresh") == 1
    assert ("fp8_block" in caplog.text) == (name == "fp8")


@pytest.mark.parametrize(("rule", "problem"), [("fresh", "needs square blocks"), ("new", "names no rule")])
def test_a_rule_that_cannot_be_followed_is_refused(publisher, served, monkeypatch, rule, problem):
    edit(reference := served("fp8_compressed"), weight_scale=torch.ones(128, 1))
    monkeypatch.setenv("PATCHSWARM_SCALES", rule)
    with pytest.raises(BadInputError, match=problem):
        publisher.publish({WEIGHT: weights(0)}, quantize_like=reference)


def test_an_old_rank_does_not_override_the_rule_that_the_user_has_set(served, monkeypatch):
    monkeypatch.setenv("PATCHSWARM_SCALES", "served")
    with pytest.raises(BadInputError, match="does not support PATCHSWARM_SCALES=served"):
        Reference(served("fp8")).scaling.follow(NoRule.OLD_RANK)


def test_the_daemon_is_asked_for_the_rule_until_a_publish_succeeds(publisher, head, served, tmp_path, monkeypatch):
    reference, plain = served("fp8"), tmp_path / "plain"
    head.failure = UnavailableError("the head has not learned the latest version yet")
    with pytest.raises(UnavailableError):
        publisher.publish(plain, quantize_like=reference)
    head.client.publish(write_like(plain, tmp_path / "released", reference, Rule.FRESH), stream=STREAM)
    publisher.publish(plain, quantize_like=reference)
    monkeypatch.delattr(scaling, "describe_latest")
    publisher.publish_async(plain, quantize_like=reference).result()
    assert tensors_of(head.path(1)) == tensors_of(head.path(2)) == tensors_of(head.path(3))


@pytest.mark.extended
@pytest.mark.parametrize("name", RELEASED)
def test_a_stream_of_the_last_release_keeps_its_bytes_until_it_returns_to_the_served_checkpoint(
    restarted, head, served, tmp_path, name
):
    reference, trained = served(name), saved(tmp_path / "trained", weights(1))
    restarted().publish(write_like(trained, tmp_path / "released", reference, Rule.FRESH))
    restarted().publish(trained, quantize_like=reference)
    restarted().publish_async(trained, quantize_like=reference).result()
    restarted().publish_model(read_tensors(trained), quantize_like=reference)
    restarted().publish_model_async(read_tensors(trained), quantize_like=reference).result()
    command(head, trained, reference)
    files = {(head.path(version) / "model.safetensors").read_bytes() for version in range(1, 7)}
    assert [hashlib.sha256(each).hexdigest()[:16] for each in files] == [RELEASED[name]]

    restarted().publish(reference)
    restarted().publish(trained, quantize_like=reference)
    restarted().publish(read_dequantized(reference, name), quantize_like=reference)
    assert tensors_of(head.path()) == tensors_of(reference)


def test_a_stream_with_another_tool_s_fp8_changes_to_the_served_scales(publisher, head, served, tmp_path):
    publisher.publish(write_quantized(saved(tmp_path / "other", weights(1)), tmp_path / "theirs", "fp8"))
    publisher.publish(read_dequantized(reference := served("fp8"), "fp8"), quantize_like=reference)
    assert tensors_of(head.path()) == tensors_of(reference)


def test_powers_of_two_are_a_lasting_choice_whose_cost_is_told_once(restarted, head, served, tmp_path, caplog):
    reference, plain, publisher = served("fp8"), tmp_path / "plain", restarted()
    publisher.publish(reference)
    (warning,) = command(head, plain, reference, "--fp8-power-of-two")["warnings"]
    assert "move by about 2.6%" in warning
    assert (read_tensors(head.path())[MODULE + "weight_scale_inv"].frexp().mantissa == 0.5).all()
    assert command(head, plain, reference, "--fp8-power-of-two")["warnings"] == []
    restarted().publish(plain, quantize_like=reference)
    assert tensors_of(head.path()) == tensors_of(head.path(2))

    with scan(head.path(1)) as old, scan(head.path(2)) as new:
        assert "were requantized" in explain_large_patch(old.layout, new.layout, {1: 1 << 16})[0]
        assert "learning rate" in explain_large_patch(new.layout, new.layout, {1: 1 << 16})[0]

    publisher.publish(reference)
    for warnings in ([warning], []):
        publisher.publish_model(read_tensors(plain), quantize_like=reference, fp8_power_of_two=True)
        assert publisher.last.warnings == warnings
        assert tensors_of(head.path()) == tensors_of(head.path(2))
    assert "PATCHSWARM_SCALES=served" in warning
    assert "keeps the served" not in caplog.text
    for other in (None, write_quantized(plain, tmp_path / "int4", "int4")):
        with pytest.raises(BadInputError, match="fp8_power_of_two needs"):
            publisher.publish(plain, quantize_like=other, fp8_power_of_two=True)
