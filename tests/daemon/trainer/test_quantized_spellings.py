"""`quantize_like` recognizes a number format under every tool's names, scale shapes and dtypes."""

import json
import pickle

import pytest
import transformers
from safetensors.torch import save_file
from support.daemons.trainer_head import tensors_of
from support.ranks.rank_threads import Job, bytes_of, export_of, shard
from support.trainers.hf_models import torch
from workloads import deepseek_v4_checkpoint as deepseek
from workloads.quantized_checkpoints import FORMATS, encode, read_tensors, write_like

from patchswarm import BadTensorError
from patchswarm.daemon.engines import tensor_names
from patchswarm.daemon.errors import BadInputError
from patchswarm.daemon.trainer.export.reference import Reference

FP8, F32, BF16, E8M0, U8 = torch.float8_e4m3fn, torch.float32, torch.bfloat16, torch.float8_e8m0fnu, torch.uint8
MATRIX, STACK = ("a.weight", (160, 256)), ("experts.down_proj", (3, 32, 64))
MODELOPT, COMPRESSED = {"quant_method": "modelopt"}, {"quant_method": "compressed-tensors"}


def groups(*settings):
    return COMPRESSED | {"config_groups": {n: {"weights": {"num_bits": 8} | each} for n, each in enumerate(settings)}}


def write(folder, tensors, scheme=None, **config):
    """Write a checkpoint. A scheme with the key "quantization" goes where older ModelOpt releases put it."""
    folder.mkdir(exist_ok=True)
    save_file({name: each.contiguous().clone() for name, each in tensors.items()}, folder / "model.safetensors")
    if scheme and "quantization" in scheme:
        (folder / "hf_quant_config.json").write_text(json.dumps(scheme))
    elif scheme is not None:
        config["quantization_config"] = {"quant_method": "fp8"} | scheme
    (folder / "config.json").write_text(json.dumps(config))
    return folder


def published(tensors, served):
    """Return a version's tensors, which must be the same from memory, from a folder and from two ranks' shards."""
    reference = Reference(served)
    expected = bytes_of(reference.applied_to(export_of(tensors)))
    for axis in (0, -1):
        job = Job([reference.applied_to(export_of(shards_of(tensors, rank, axis))) for rank in (0, 1)])
        if axis:
            job.copy(quantize=True)
        assert job.run() == expected
    version = write_like(write(served.with_name("plain"), tensors), served.with_name("version"), served)
    assert tensors_of(version) == {name: (*each[:2], expected[name]) for name, each in tensors_of(served).items()}
    return read_tensors(version)


def shards_of(tensors, rank, axis):
    shards = {}
    for name, each in tensors.items():
        ranges, cut = [(0, size) for size in each.shape], 8 if axis else 1
        ranges[axis] = (cut, each.shape[axis]) if rank else (0, cut)
        shards[name] = shard(each, *ranges)
    return shards


@pytest.mark.parametrize(
    ("weight", "scales", "shape", "dtype", "block", "scheme", "calibrated"),
    [
        (MATRIX, "a.weight_scale", (2, 1, 2, 1), F32, (128, 128), MODELOPT | {"quant_algo": "fp8_pb_wo"}, None),
        (
            MATRIX,
            "a.weight_scale",
            (3, 1, 4, 1),
            F32,
            (64, 64),
            {"quantization": {"quantized_layers": {"a": {"quant_algo": "FP8_PB_WO", "group_size": 64}}}},
            None,
        ),
        (MATRIX, "a.scale", (5, 8), U8, (32, 32), {"weight_block_size": [32, 32]}, None),
        (MATRIX, "a.weight_scale_inv", (3, 2), E8M0, (64, 128), {"weight_block_size": [64, 128]}, None),
        (MATRIX, "a.weight_scale", (160, 2), BF16, (1, 128), groups({"group_size": 128}), None),
        (MATRIX, "a.weight_scale", (160, 1), BF16, (1, 256), groups({"block_structure": [128, 128]}), None),
        (MATRIX, "a.weight_scale", (160, 1), F32, (1, 256), {"quant_method": "fbgemm_fp8"}, "a.input_scale_ub"),
        (MATRIX, "a.weight_scale", (160, 1), F32, (1, 256), {"quant_method": "w8a8_fp8"}, None),
        (("a.weight", (64, 64)), "a.weight_scale", (64,), F32, (1, 64), MODELOPT, None),
        (MATRIX, "a.weight_scale", (1,), BF16, (160, 256), COMPRESSED, "a.input_scale"),
        (("a.k_proj.weight", (8, 16)), "a.k_proj.weight_scale", (), F32, (8, 16), MODELOPT, "a.k_proj.k_bias"),
        (MATRIX, "a.weight_scale_inv", (), BF16, (160, 256), {}, "a.activation_scale"),
        (MATRIX, "a.qscale_weight", (1, 1), F32, (160, 256), {}, "a.qscale_act"),
        (STACK, "experts.down_proj_weight_scale", (), F32, (96, 64), MODELOPT, "experts.down_proj_input_scale"),
        (STACK, "experts.down_proj_scale_inv", (3, 1, 1), F32, (32, 64), {}, "experts.down_proj_activation_scale"),
        (STACK, "experts.down_proj_scale", (3,), F32, (32, 64), COMPRESSED, None),
        (STACK, "experts.down_proj_weight_scale", (3, 32, 1), F32, (1, 64), COMPRESSED, None),
        (STACK, "experts.down_proj_weight_scale", (3, 64), F32, (32, 1), MODELOPT, None),
        (("a.weight", STACK[1]), "a.weight_scale_inv", (3, 1, 2), F32, (32, 32), {"weight_block_size": [32, 32]}, None),
    ],
)
def test_fp8_scales_cover_their_own_blocks(tmp_path, weight, scales, shape, dtype, block, scheme, calibrated):
    def spread(grid):
        return grid.repeat_interleave(block[0], 0).repeat_interleave(block[1], 1)[: len(start)]

    torch.manual_seed(0)
    name, sides = weight
    start = torch.randn(sides).flatten(0, -2)
    peaks = torch.nn.functional.max_pool2d(start.abs()[None], block, ceil_mode=True)[0]
    grid = (peaks / 448).to(E8M0 if dtype == U8 else dtype)
    values = (start / spread(grid.float())).clamp(-448, 448).to(FP8)
    constants = {calibrated: torch.tensor(0.5)} if calibrated else {}
    stored = {name: values.view(sides), scales: grid.view(dtype).view(shape), **constants}
    trained = (start * spread(3.0 ** torch.randint(1, 4, grid.shape))).bfloat16()

    version = published({name: trained.view(sides)}, write(tmp_path / "served", stored, scheme))
    back = version[name].float().flatten(0, -2) * spread(version[scales].view(grid.dtype).view(grid.shape).float())
    torch.testing.assert_close(back, trained.float(), rtol=0.07, atol=2e-3)
    assert all(version[key] == each for key, each in constants.items())


def test_mixed_nvfp4_gives_fused_fp8_projections_their_largest_scale(tmp_path):
    torch.manual_seed(0)
    sizes = {"a.q_proj": 1.0, "a.k_proj": 1.3, "a.o_proj": 0.7, "b.up_proj": 1.0}
    plain = {f"{name}.weight": (size * torch.randn(8, 32)).bfloat16() for name, size in sizes.items()}
    stored = {f"b.up_proj.{key}": each for key, each in encode(plain["b.up_proj.weight"].float(), "nvfp4", 4).items()}
    for name, size in list(sizes.items())[:3]:
        stored[f"{name}.weight"] = (plain[f"{name}.weight"].float() * 100 / size).to(FP8)
        stored[f"{name}.weight_scale"] = torch.tensor(size / 100)
    version = published(plain, write(tmp_path / "served", stored, {"quantization": {"quant_algo": "MIXED_PRECISION"}}))
    for name, scale in (("a.q_proj.weight", 0.013), ("a.k_proj.weight", 0.013), ("a.o_proj.weight", 0.007)):
        assert version[f"{name}_scale"] == scale
        torch.testing.assert_close(version[name].float() * scale, plain[name].float(), rtol=0.07, atol=1e-4)
    assert version["b.up_proj.weight_scale_2"] == stored["b.up_proj.weight_scale_2"]


@pytest.mark.parametrize("name", ["mxfp8", "mxfp4", "nvfp4", "int4"])
def test_a_stack_in_groups_equals_the_matrix_of_its_rows(tmp_path, name):
    stack, versions = torch.randn(STACK[1]).bfloat16(), []
    stored = encode(stack.flatten(0, 1).float(), name, 5)
    stored.pop("weight_shape", None)
    for rows in ((96,), (3, 32)):
        (folder := tmp_path / str(len(rows))).mkdir()
        shaped = {f"a.{key}": each.view(*rows, -1) if each.ndim else each for key, each in stored.items()}
        published({"a.weight": stack.view(*rows, -1)}, write(folder / "served", shaped, FORMATS[name].scheme))
        versions.append({key: each[2] for key, each in tensors_of(folder / "version").items()})
    assert versions[0] == versions[1]


@pytest.mark.parametrize(("hidden", "inner"), [(32, 32), (32, 16)])
def test_transposed_stacks_are_split_also_if_one_is_square(tmp_path, hidden, inner):
    gate, up, down = torch.randn(3, 2, inner, hidden).to(FP8).bfloat16()
    experts = {"gate": gate, "up": up, "down": down.mT}
    plain = {f"experts.{n}.{key}_proj.weight": each[n] for key, each in experts.items() for n in (0, 1)}
    stored = {name: (64 * each).to(FP8) for name, each in plain.items()}
    stored |= {f"{name}_scale": torch.full((len(each), 1), 1 / 64) for name, each in plain.items()}
    stacks = {"experts.gate_up_proj": torch.cat([gate, up], 1).mT.contiguous(), "experts.down_proj": down}
    version = published(stacks, write(tmp_path / "served", stored, COMPRESSED, model_type="llama4"))
    assert all(torch.equal(version[name].float() * version[f"{name}_scale"], each) for name, each in plain.items())
    reference = Reference(tmp_path / "served")
    for name, stack in stacks.items():  # a rank may hold only the square one
        parts = dict(reference.applied_to(export_of({name: stack})).quantization.source.tensors())
        torch.testing.assert_close(parts, {key: plain[key] for key in plain if ("down" in key) == ("down" in name)})


def test_the_refusal_of_a_stack_names_its_cause(tmp_path):
    stored = {"experts.down_proj": torch.ones(2, 8, 8).to(U8), "experts.down_proj_scale": torch.ones(2, 8, 1).to(FP8)}
    with pytest.raises(BadInputError, match="several global scales"):
        Reference(write(tmp_path, stored | {"experts.down_proj_weight_scale_2": torch.ones(2)}, MODELOPT))
    reference = Reference(write(tmp_path, stored | {"experts.down_proj_weight_scale_2": torch.ones(())}, MODELOPT))
    with pytest.raises(BadTensorError, match="stacks its experts, but the trainer has them one by one"):
        reference.applied_to(export_of({"experts.0.down_proj.weight": torch.ones(8, 16)}))


@pytest.mark.parametrize(
    ("values", "scales", "scheme", "message"),
    [
        ((FP8, 192, 192), (F32, 2, 2), {}, "blocks of no size that the configuration states"),
        (
            (FP8, 192, 192),
            (F32, 2, 2),
            groups({"block_structure": [96, 96]}, {"block_structure": [128, 128]}),
            r"\[96, 96\] as well as \[128, 128\]",
        ),
        ((FP8, 2, 8, 8), (F32, 2, 8), MODELOPT, r"\[1, 8\] as well as \[8, 1\]"),
        ((FP8, 2, 48, 32), (F32, 2, 2, 1), {"weight_block_size": [32, 32]}, "end in partial blocks"),
        ((torch.int8, 8, 16), (F32, 8, 1), COMPRESSED, "INT8"),
        ((torch.float8_e5m2, 8, 16), (F32,), {}, "E5M2 instead of E4M3"),
        ((U8, 2, 16, 8), (FP8, 2, 2, 8), MODELOPT, "packed along its columns"),
        ((U8, 8, 16), (FP8, 8, 2), {"quantization": {"quant_algo": "W4A8_NVFP4_FP8"}}, "another range"),
    ],
)
def test_what_fits_no_format_or_two_is_refused(tmp_path, values, scales, scheme, message):
    specs = {"a.weight": values, "a.weight_scale": scales}
    with pytest.raises(BadInputError, match=message):
        Reference(write(tmp_path, {name: torch.ones(each[1:]).to(each[0]) for name, each in specs.items()}, scheme))


@pytest.mark.extended
@pytest.mark.skipif(not hasattr(transformers, "DeepseekV4Config"), reason="this transformers has no DeepSeek-V4")
def test_deepseek_v4_gets_its_public_names(publisher, head, tmp_path):
    served = deepseek.write_served(deepseek.new_model(), tmp_path / "served")
    model = transformers.AutoModelForCausalLM.from_pretrained(served).requires_grad_(False)
    for each in model.parameters():
        each.mul_(2)  # every format holds the result exactly
    model.save_pretrained(tmp_path / "saved")
    state = model.state_dict()

    publisher.publish_model(model, quantize_like=served)
    (warning,) = publisher.last.warnings
    assert "mtp.0." in warning
    assert tensor_names.read_tensors(head.path()) == tensor_names.read_tensors(served)
    loaded = transformers.AutoModelForCausalLM.from_pretrained(head.path())
    torch.testing.assert_close(loaded.state_dict(), state, rtol=0, atol=0)

    publisher.publish_model_async(model, quantize_like=served).result()
    for source in (state, tmp_path / "saved", deepseek.public_tensors(model)):
        publisher.publish(source, quantize_like=served)
    assert all(tensors_of(head.path(version)) == tensors_of(head.path(1)) for version in range(2, 6))

    reference = Reference(served)
    with pytest.raises(BadTensorError, match=r"no counterpart of .*embed_tokens"):
        reference.applied_to(export_of(state | {"embed.weight": state["lm_head.weight"]}))
    assert pickle.dumps(reference)
