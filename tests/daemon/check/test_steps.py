"""Synthetic steps keep a checkpoint valid in every format, however it is read."""

import pytest

from patchswarm.daemon.check.steps import PERIOD, Steps
from patchswarm.storage.checkpoint.reader import scan

torch = pytest.importorskip("torch")
from safetensors.torch import load_file, save_file  # noqa: E402

FLOATS = (torch.bfloat16, torch.float16, torch.float32, torch.float64, torch.float8_e4m3fn, torch.float8_e5m2)


def stepped(folder, tensors, count, piece=1 << 22):
    save_file(tensors, folder / "model.safetensors")
    with scan(folder) as source:
        out, steps = memoryview(bytearray(source.layout.size)), Steps(source, count)
        for at in range(0, len(out), piece):
            steps.read_into(0, at, out[at : at + piece])
    (result := folder.with_suffix(".stepped")).write_bytes(out)
    return {name: each.clone() for name, each in load_file(result).items()}


@pytest.mark.parametrize("dtype", FLOATS)
@pytest.mark.parametrize("piece", [7, 1001, 1 << 22])
def test_each_step_changes_its_share_of_every_weight_and_keeps_tied_ones_equal(tmp_path, dtype, piece):
    shapes = {"embed.weight": (4, PERIOD), "head.weight": (4, PERIOD), "norm.weight": (8,), "empty.weight": (0, 4)}
    tensors = {name: torch.ones(shape).to(dtype) for name, shape in shapes.items()}
    for count in (0, 1, 3):
        found = {name: each.float() for name, each in stepped(tmp_path, tensors, count, piece).items()}
        assert [found[name][found[name] != 1].tolist() for name in shapes] == [[1.5] * count * n for n in (4, 4, 1, 0)]
        assert torch.equal(found["embed.weight"], found["head.weight"])


@pytest.mark.parametrize("name", ["a.weight", "a.weight_scale"])
def test_no_fp8_value_becomes_zero_or_nan_and_the_largest_of_a_block_stay(tmp_path, name):
    before = torch.arange(256, dtype=torch.uint8)[:, None].repeat(1, PERIOD).view(torch.float8_e4m3fn)
    after = stepped(tmp_path, {name: before}, 1)[name]
    changed = before.view(torch.uint8) != after.view(torch.uint8)
    assert changed.sum() == 2 * 12 * 8
    for values in (before.float()[changed].abs(), after.float()[changed].abs()):
        assert 0 < values.min() < values.max() < 128


def test_packed_weights_and_block_scales_change_and_indices_and_global_scales_do_not(tmp_path):
    def full(value, dtype, *shape):
        return torch.full(shape or (2, 2), value, dtype=dtype)

    changing = {
        "a.qweight": full(6, torch.int32),
        "a.weight": full(6, torch.uint8),
        "a.up_blocks": full(6, torch.uint8),
    }
    changing |= {"a.weight_scale_inv": full(0.25, torch.float32), "a.up_scales": full(120, torch.uint8)}
    changing |= {"b.weight": full(6, torch.int8), "b.down_proj": full(6, torch.uint8)}
    changing |= {"b.scale": full(0.25, torch.float8_e8m0fnu), "b.weight_scale": full(0.25, torch.float32, 2)}
    fixed = {
        "a.weight_scale": full(0.25, torch.float32, 1),
        "a.g_idx": full(6, torch.int32, 4),
        "a.tid2eid": full(6, torch.int64),
        "a.weight_shape": full(6, torch.int64, 2),
    }
    fixed |= {f"a.{name}": full(1, torch.float32, 1) for name in ("weight_scale_2", "k_scale", "rotary_emb.inv_freq")}
    found = stepped(tmp_path, changing | fixed, 1)
    packed, scales = [7, 6], [0.125, 0.25]
    expected = [packed, packed, packed, scales, [121, 120], packed, packed, scales, scales]
    assert [found[name].float().flatten()[:2].tolist() for name in changing] == expected
    assert all(torch.equal(found[name], each) for name, each in fixed.items())
