"""Trainers of 0.2.0 share a job with current ones, and the streams that they began go on after an upgrade."""

import copy
import importlib
import pickle
import pkgutil
import subprocess
import sys

import msgspec
import pytest
from numba import cloudpickle
from support.daemons.trainer_head import tensors_of
from support.released import FIFTH, SIXTH, THIRD, released_python
from support.trainers.hf_models import load, save_base, torch

import patchswarm
from patchswarm import Declaration, EngineSettings, LocalError, Publisher, StreamState
from patchswarm.daemon import ipc
from patchswarm.daemon.ipc.messages import Welcome
from patchswarm.daemon.ipc.scale_rule import NoRule, Rule
from patchswarm.daemon.trainer import pickling
from patchswarm.daemon.trainer.errors import OutOfStepError
from patchswarm.daemon.trainer.sharded.assignment import Piece
from patchswarm.daemon.trainer.sharded.schedule import Cut, RankInventory, Round, Schedule, Task
from patchswarm.daemon.trainer.tensors.arrays import Spec
from patchswarm.daemon.trainer.tensors.boxes import Box

from support.trainers.fp8_bases import BLOCK, PARTIAL, deepseek, save_fp8_base  # isort: skip

pytestmark = [pytest.mark.timeout(600), pytest.mark.preload("torch.distributed.fsdp")]

RANK = """
import os, sys, torch, torch.distributed as dist
from patchswarm import Publisher
from patchswarm.daemon.trainer import collective

rank = int(sys.argv[1])
dist.init_process_group("gloo", init_method=f"file://{sys.argv[2]}", rank=rank, world_size=2)
publisher, part = Publisher("qwen"), {f"half{rank}": torch.ones(4, 4)}
assert [publisher.publish_model(part, label=label) for label in ("step 1", "", "")] == [1, 2, 3]
publisher.stage(part, rank=rank, world=2, label="")
assert rank or publisher.commit(world=2, label="") == 4
getattr(collective, "wait_for_ranks", lambda _: None)(60)
try:
    from patchswarm.daemon.integrations.trl_logging import add_samples, on_head
except ImportError:  # what the released hooks for TRL do
    add_samples, on_head = lambda *_: None, collective.on_head
assert on_head(publisher, lambda: (3, 4)) == (3, 4)
add_samples(publisher, [3], 4)
assert collective.on_rank_zero(lambda: "in step") == "in step"
dist.barrier()
os._exit(0)
"""

STREAMS = """
import sys, torch, transformers
from safetensors.torch import load_file
from patchswarm import Publisher

fp32, fp8, plain = sys.argv[1:]
publisher = Publisher("qwen")
publisher.publish_model(transformers.AutoModelForCausalLM.from_pretrained(fp32, dtype=torch.bfloat16))
print(flush=True)
input()
publisher = Publisher("qwen", side_files=fp8)
publisher.publish_model(load_file(plain), dtype="bf16", fp8_block=16, layout_change=True, allow_incomplete=True)
"""


@pytest.mark.extended
@pytest.mark.parametrize("release", [THIRD, SIXTH])
@pytest.mark.parametrize("released_rank", [0, 1])
def test_ranks_of_both_releases_publish_together(head, run_ranks, released_rank, release):
    pythons = [released_python(release) if rank == released_rank else (sys.executable, "-P") for rank in (0, 1)]
    run_ranks(RANK, pythons=pythons)
    assert tensors_of(head.path()).keys() == {"half0", "half1"}


@pytest.mark.slow
def test_every_class_of_a_plan_reaches_a_released_rank_and_returns():
    box, specs = Box((0, 0), (2, 4)), {"a": Spec("BF16", (4, 4), 32, 2)}
    cut = Cut("a", box)
    task = Task((Piece("a", 0, 16),), {cut: [(1, box)]})
    sent = (
        RankInventory(specs, {}, {"a": [box]}, {}, True, {cut: b"sample"}),
        Schedule([Round({1: [cut]}, {}, [task])], [cut], {}, specs),
    )
    echo = "import pickle, sys; pickle.dump(pickle.load(sys.stdin.buffer), sys.stdout.buffer)"
    data = pickling.dumps(sent)
    returned = subprocess.run([*released_python(THIRD), "-c", echo], input=data, capture_output=True, check=True).stdout
    for received in map(pickling.loads, (data, returned)):
        assert received == sent
        assert repr(received) == repr(sent)
        assert type(received[1].rounds[0].tasks[0].pieces[0]) is Piece


@pytest.mark.extended
@pytest.mark.parametrize(("release", "by_token"), [(THIRD, False), (FIFTH, True), (SIXTH, True)])
def test_a_released_rank_learns_of_the_other_ranks_daemons(release, by_token):
    echo = "import pickle, sys; pickle.dump(pickle.load(sys.stdin.buffer), sys.stdout.buffer)"
    data = pickling.dumps(Welcome(b"node", True, b"layout", 2, by_token, can_keep=by_token))
    back = subprocess.run([*released_python(release), "-c", echo], input=data, capture_output=True, check=True).stdout
    assert pickling.loads(back) == Welcome(b"node", True, b"layout", 2, by_token)


@pytest.mark.extended
def test_every_class_that_processes_share_reaches_a_rank_of_0_5_0_and_returns():
    modules = [importlib.import_module(each.name) for each in pkgutil.iter_modules(ipc.__path__, f"{ipc.__name__}.")]
    classes = [each for module in modules for each in vars(module).values() if isinstance(each, type)]
    classes = [each for each in classes if each.__module__ == "patchswarm" or each.__module__.startswith(ipc.__name__)]
    never_sent = ("Accepted", "MakeRoom", "ObjectRequest", "StreamFormat")
    classes = [each for each in classes if each.__name__ not in never_sent]
    sent = [*classes, Rule.SERVED, NoRule.NEW]
    echo = "import pickle, sys; pickle.dump(pickle.load(sys.stdin.buffer), sys.stdout.buffer)"
    line = [*released_python(SIXTH), "-c", echo]
    back = subprocess.run(line, input=(data := pickling.dumps(sent)), capture_output=True, check=True).stdout
    assert b"daemon.ipc" not in data
    assert len(classes) > 100
    assert repr(pickling.loads(back)) == repr(pickling.loads(data)) == repr(sent)


def example_of(kind):
    """Return an instance of a public error or result. Its fields need no valid values to travel."""
    if issubclass(kind, LocalError):
        return kind("the detail", remedy="the remedy", hosts=3)
    if issubclass(kind, StreamState):
        return next(iter(kind))
    if kind is Declaration:
        return Declaration(EngineSettings(fp32_head=True, rope_factor=2.0), binding=True, unknown=("later",))
    values = {bool: True, int: 1, float: 0.5, str: "text", dict[str, float]: {"encode": 0.5}}
    return kind(**{field.name: values.get(field.type) for field in msgspec.structs.fields(kind) if field.required})


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("dumps", [cloudpickle.dumps, pickle.dumps], ids=["cloudpickle", "pickle"])
def test_every_public_error_and_result_that_ray_pickles_reaches_a_process_of_0_5_0_and_returns(dumps):
    public = (getattr(patchswarm, name) for name in patchswarm.__all__)
    classes = [each for each in public if each.__module__ == "patchswarm" or each.__module__.startswith(ipc.__name__)]
    classes.remove(patchswarm.StreamFormat)  # it travels only inside other results
    assert len(classes) > 50
    sent = [*classes, *map(example_of, classes)]
    echo = "import pickle, sys; pickle.dump(pickle.load(sys.stdin.buffer), sys.stdout.buffer)"
    line = [*released_python(SIXTH), "-c", echo]
    back = subprocess.run(line, input=dumps(sent), capture_output=True, check=True).stdout

    def described(values):
        return [(type(each), str(each), getattr(each, "context", None)) for each in values]

    copies = pickle.loads(back), map(copy.copy, sent), copy.deepcopy(sent), pickling.loads(pickling.dumps(sent))
    for each in copies:
        assert described(each) == described(sent)


@pytest.mark.extended
def test_a_process_of_0_5_0_skips_a_hosts_traffic():
    gateways = [patchswarm.FleetGateway(url="http://gpu-1", ready=True, serving=1, lag=0)]
    known = msgspec.structs.replace(example_of(patchswarm.FleetHost), gateways=gateways)
    host = msgspec.structs.replace(known, round_trip_s=0.15, rollout_sent_bytes=7)
    echo = "import pickle, sys; pickle.dump(pickle.load(sys.stdin.buffer), sys.stdout.buffer)"
    line = [*released_python(SIXTH), "-c", echo]
    back = subprocess.run(line, input=(data := pickle.dumps(host)), capture_output=True, check=True).stdout
    assert (pickle.loads(data), pickle.loads(back)) == (host, known)


@pytest.mark.extended
def test_a_process_of_0_5_0_skips_formats():
    own = [patchswarm.StreamFormat(name="fp8", stream="s.fp8", version=2)]
    known = [
        patchswarm.FleetStatus(stream="s", epoch=1, latest=2, hosts=[example_of(patchswarm.FleetHost)]),
        patchswarm.ClusterStreams(streams=[], outdated_nodes=[]),
        *map(example_of, (patchswarm.VersionInfo, patchswarm.HeadInfo)),
    ]
    added = {"formats": own}, {"formats": {"s": own}, "format_tags": {"s": b"\xff"}}, *[{"format": "fp8"}] * 2
    sent = [msgspec.structs.replace(each, **more) for each, more in zip(known, added, strict=True)]
    echo = "import pickle, sys; pickle.dump(pickle.load(sys.stdin.buffer), sys.stdout.buffer)"
    line = [*released_python(SIXTH), "-c", echo]
    back = subprocess.run(line, input=(data := pickle.dumps(sent)), capture_output=True, check=True).stdout
    assert (pickle.loads(data), pickle.loads(back)) == (sent, known)


@pytest.mark.slow
def test_a_released_rank_gets_a_new_error_as_its_base_class():
    data = pickling.dumps(OutOfStepError("rank 2 is late"))
    assert type(pickling.loads(data)) is OutOfStepError
    show = "import pickle, sys; print(repr(pickle.load(sys.stdin.buffer)))"
    shown = subprocess.run([*released_python(THIRD), "-c", show], input=data, capture_output=True, check=True).stdout
    assert shown == b"ShardedPublishError('rank 2 is late')\n"


@pytest.mark.slow
def test_streams_keep_the_fp32_and_the_bf16_attention_that_they_began_with(publisher, head, environment, tmp_path):
    def check(number, name, dtype):
        assert tensors_of(head.path(number))[name][0] == dtype
        assert tensors_of(head.path(number + 1)) == tensors_of(head.path(number))
        assert len({(head.path(each) / "config.json").read_text() for each in (number, number + 1)}) == 1

    load(save_base(tmp_path / "bf16")).save_pretrained(fp32 := tmp_path / "fp32")
    plain = save_fp8_base(fp8 := tmp_path / "fp8", "deepseek_v3")
    deepseek().save_pretrained(tmp_path / "plain")
    command = [*released_python(THIRD), "-c", STREAMS, fp32, fp8, tmp_path / "plain" / "model.safetensors"]
    with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as released:
        released.stdout.readline()
        publisher.publish_model(load(fp32, dtype=torch.bfloat16))
        released.communicate(b"\n")
    Publisher("qwen", client=head.client, staging=tmp_path, side_files=fp8).publish_model(plain, fp8_block=BLOCK)
    check(1, "model.norm.weight", "F32")
    check(3, PARTIAL, "BF16")
