"""A quantized stream keeps its rule for scales beside ranks and daemons of 0.4.0, and when its trainer moves."""

import sys

import pytest

torch = pytest.importorskip("torch")

# ruff: noqa: E402
from compat.mixed_fleet import CURRENT, add, switch
from daemon.conftest import WAIT_S
from safetensors.torch import save_file
from support.daemons.trainer_head import tensors_of
from support.ranks.plain_job import job
from support.released import FIFTH, SIXTH, released_command, released_python
from workloads.quantized_checkpoints import read_dequantized, write_like, write_quantized

from patchswarm import Publisher
from patchswarm.daemon.ipc.scale_rule import Rule

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

PYTHON = sys.executable, "-P"


@pytest.fixture
def folders(tmp_path):
    """The trainer's weights, the served checkpoint that they come from, and their version with fresh scales."""
    (plain := tmp_path / "plain").mkdir()
    (plain / "config.json").write_text("{}")
    save_file({f"layers.{n}.o_proj.weight": torch.randn(256, 512) for n in range(4)}, plain / "model.safetensors")
    served = write_quantized(plain, tmp_path / "served", "fp8")
    save_file(read_dequantized(served, "fp8"), plain / "model.safetensors")
    return plain, served, write_like(plain, tmp_path / "fresh", served, Rule.FRESH)


def check(host, stream, version, folder):
    assert host.client.wait(stream, version, WAIT_S)
    with host.client.lease(stream, version) as lease:
        assert tensors_of(lease.path) == tensors_of(folder)


def test_a_released_rank_starts_fresh_scales_and_cannot_change_served_ones(fleet, folders, capfd):
    plain, served, fresh = folders
    for name in ("head", "host"):
        add(fleet, name, CURRENT).start()
    head, host = fleet.nodes.values()
    Publisher("kept", client=head.client).publish(plain, quantize_like=served)
    with job([released_python(FIFTH), PYTHON], [head.client.socket] * 2, "plain") as publish:
        check(host, "plain", publish(plain, columns=True)[0], plain)
        for restart in ("fresh", None):
            check(host, "fresh", publish(plain, restart, quantize_like=served)[0], fresh)
        assert capfd.readouterr().err.count("because a rank runs 0.4.0") == 1
        with pytest.raises(ValueError, match="keeps the served scales, but a rank runs"):
            publish(plain, "kept", quantize_like=served)
    assert head.client.version("kept").version == 1


def test_a_job_keeps_its_rule_when_its_daemon_changes_release(fleet, folders):
    plain, served, fresh = folders
    for name in ("head", "host"):
        add(fleet, name, CURRENT if name == "head" else released_command(FIFTH)).start()
    head, host = fleet.nodes.values()
    check(host, "kept", head.client.publish(served, stream="kept").version, served)
    with job(PYTHON, [head.client.socket] * 2, "kept") as publish:
        check(host, "kept", publish(plain, quantize_like=served)[0], served)
        for program in (released_command(FIFTH), CURRENT):
            switch(head, program)
            for stream, expected in (("kept", served), ("fresh", fresh)):
                check(host, stream, publish(plain, stream, quantize_like=served)[0], expected)


def test_a_trainer_keeps_its_rule_on_new_nodes_with_a_token(fleet, folders):
    plain, served, fresh = folders
    for name in ("head", "host"):
        add(fleet, name, CURRENT).start()
    head, host = fleet.nodes.values()
    for stream, first in (("kept", served), ("fresh", fresh)):
        check(host, stream, head.client.publish(first, stream=stream).version, first)
    for number, (stream, program, expected) in enumerate(
        [("fresh", CURRENT, fresh), ("kept", CURRENT, served), ("kept", released_command(FIFTH), served)]
    ):
        (node := add(fleet, f"trainer{number}", program, head.invite("--publish", stream))).start()
        for _ in range(2):
            check(host, stream, Publisher(stream, client=node.client).publish(plain, quantize_like=served), expected)


def test_the_first_step_from_the_served_checkpoint_is_a_small_patch_and_a_delta(fleet, folders):
    _, served, _ = folders
    for name in ("head", "host"):
        add(fleet, name, CURRENT).start()
    head, host = fleet.nodes.values()
    publisher = Publisher("s", client=head.client)
    check(host, "s", publisher.publish(served), served)
    (weights := read_dequantized(served, "fp8"))["layers.1.o_proj.weight"][0, 0] *= -1
    assert host.client.wait("s", publisher.publish(weights, quantize_like=served), WAIT_S)
    assert publisher.last.patch_bytes < 0.01 * publisher.last.full_bytes
    for relative in (False, True):
        assert len(list(host.client.delta("s", 1, 2, relative=relative))) == 1


@pytest.mark.parametrize("columns", [False, True])
@pytest.mark.parametrize("name", ["fp8", "int4"])
def test_a_released_rank_shares_the_peaks_of_cut_blocks_with_a_current_one(fleet, tmp_path, name, columns):
    pytest.importorskip("compressed_tensors")
    (plain := tmp_path / "plain").mkdir()
    (plain / "config.json").write_text("{}")
    weights = {f"layers.{n}.o_proj.weight": torch.randn(200, 352) for n in range(3)}
    save_file(weights, plain / "model.safetensors")
    served = write_quantized(plain, tmp_path / "served", name)
    save_file({key: 1.3 * each for key, each in weights.items()}, plain / "model.safetensors")
    (head := add(fleet, "head", CURRENT)).start()
    with job([PYTHON, released_python(SIXTH)], [head.client.socket] * 2, "mixed") as publish:
        version = publish(plain, quantize_like=served, columns=columns)[0]
    check(head, "mixed", version, write_like(plain, tmp_path / "expected", served))
