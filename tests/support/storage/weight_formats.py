"""Checkpoints in several weight formats, written by each format's own library."""

import numpy as np
import pytest


def weights(step, seed=0):
    """Return FP16 tensors of one size, of which 1% move by one ULP at each step."""
    random = np.random.default_rng(seed)
    values = (0.02 * random.standard_normal((4, 256, 256))).astype(np.float16)
    for _ in range(step):
        values.view(np.uint16)[random.random(values.shape) < 0.01] += 1
    return {f"layers.{number}.weight": each.copy() for number, each in enumerate(values)}


def write_ranks(folder, step, ranks=range(4)):
    from safetensors.numpy import save_file

    folder.mkdir(exist_ok=True)
    for rank in ranks:
        save_file(weights(step, rank), folder / f"rank{rank}.safetensors")
    (folder / "notes.txt").write_text("x" * (1 + step))
    return folder


def write_gguf(folder, step, name="model", first=(), alignment=None):
    gguf = pytest.importorskip("gguf")
    folder.mkdir(exist_ok=True)
    writer = gguf.GGUFWriter(folder / f"{name}.gguf", "llama")
    if alignment:
        writer.add_custom_alignment(alignment)
    writer.add_description("x" * (1 + 32 * step))
    writer.add_token_list([each.tobytes().hex() for each in np.random.default_rng(0).random(3000)])
    for key, values in (dict(first) | weights(step)).items():
        writer.add_tensor(key, values)
    q8 = gguf.GGMLQuantizationType.Q8_0
    writer.add_tensor("quantized", gguf.quantize(values.astype(np.float32), q8), raw_dtype=q8)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return folder


def write_torch(folder, step, name="pytorch_model", first=()):
    torch = pytest.importorskip("torch")
    folder.mkdir(exist_ok=True)
    state = {key: torch.from_numpy(values) for key, values in (dict(first) | weights(step)).items()}
    torch.save({"note": "x" * (1 + 100 * step), "model": state}, folder / f"{name}.bin")
    return folder


def write_one(folder, step, path):
    """Write a single tensor, with torch or with numpy as the suffix says."""
    (folder / path).parent.mkdir(parents=True, exist_ok=True)
    values = np.stack(list(weights(step, 9).values()))
    if path.endswith(".npy"):
        np.save(folder / path, np.concatenate([values[:1], np.stack(list(weights(0, 8).values()))]))
    else:
        torch = pytest.importorskip("torch")
        torch.save(torch.from_numpy(values), folder / path)
    return folder
