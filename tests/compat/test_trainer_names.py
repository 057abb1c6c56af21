"""Released names of the trainer and the client that no publish uses still give right results."""

from pathlib import Path
from unittest import mock

import numpy as np
import pytest
from safetensors.numpy import load_file

from patchswarm import BadInputError, BadTensorError, RankMissingError
from patchswarm.daemon.compat.client import default_socket
from patchswarm.daemon.compat.sharded import Offer, assign, holdings_of, merged_specs, sample
from patchswarm.daemon.compat.trainer import gather, quantized, selected
from patchswarm.daemon.trainer.ranks import mark_done
from patchswarm.daemon.trainer.sharded.publisher import ShardedPublisher
from patchswarm.daemon.trainer.tensors.arrays import Cast, Reader
from patchswarm.daemon.trainer.tensors.description import export_tensors
from patchswarm.daemon.trainer.tensors.shard_writer import Writer

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")

MATRIX = np.arange(32, dtype=np.float32).reshape(4, 8)


def offer(tensors):
    export = export_tensors(tensors, Cast())
    holdings = holdings_of(export)
    samples = [sample(each, export, Reader()) for each in holdings]
    return Offer(export.specs, [each.pieces for each in holdings], samples, has_dtensors=False)


def test_replicated_holdings_are_compared_and_spread_over_the_nodes():
    offers = [offer({"a": MATRIX, "b": MATRIX + 1})] * 2
    assert offers[0].samples[0] == MATRIX[-1].tobytes()
    assert assign(offers, [b"one", b"two"], merged_specs(offers)) == [b"\1\0", b"\0\1"]
    with pytest.raises(BadTensorError, match="different values on ranks 0 and 1"):
        merged_specs([offers[0], offer({"a": -MATRIX})])
    with pytest.raises(BadTensorError, match=r"F32 \[4, 8\] on rank 0"):
        merged_specs([offers[0], offer({"a": MATRIX[:2]})])


def test_written_parts_are_gathered_where_they_are(tmp_path):
    folders = [tmp_path / "0", tmp_path / "1"]
    for own in folders:
        with pytest.raises(RankMissingError):
            gather(folders, 0)
        own.mkdir()
        writer = Writer(own, "part", shard_bytes=1 << 20, reader=Reader(), cast=Cast("float16"))
        mark_done(own, 2, writer.write({own.name: MATRIX}, {}))
    for own, written in zip(folders, gather(folders, 0), strict=True):
        assert written.path.parent == own
        assert load_file(written.path)[own.name].tobytes() == MATRIX.astype("<f2").tobytes()


def test_selected_files_are_linked_only_if_some_are_excluded(tmp_path):
    (source := tmp_path / "source").mkdir()
    for name in "config.json", "notes.txt":
        (source / name).write_text(name)
    with selected(source, ["*.pt"], tmp_path / "staging", "s") as whole:
        assert whole == source
    with selected(source, ["*.txt"], tmp_path / "staging", "s") as part:
        assert [each.read_text() for each in part.iterdir()] == ["config.json"]
    assert not part.exists()
    with pytest.raises(BadInputError, match="excluded"), selected(source, ["*"], tmp_path / "staging", "s"):
        pass


def test_a_model_is_quantized_with_its_configuration():
    transformers = pytest.importorskip("transformers")
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 1}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=8, **sizes))
    export, config = quantized(export_tensors(model.state_dict(), Cast()), model, 16)
    assert export.specs["model.layers.0.mlp.up_proj.weight"].dtype == "F8_E4M3"
    assert config["weight_block_size"] == [16, 16]


def test_released_methods_call_those_that_replaced_them():
    assert [Cast("bfloat16").applies("w", dtype) for dtype in ("F32", "BF16", "I64")] == [True, False, False]
    assert ShardedPublisher.publish(mock.Mock(begin=lambda job: lambda: job + 1), 6) == 7


def test_the_default_socket_is_a_path(monkeypatch):
    monkeypatch.setenv("PATCHSWARM_SOCKET", "/run/p.sock")
    assert default_socket() == Path("/run/p.sock")
