"""Two real ranks publish together: under each of torch's data-parallel wrappers, and only to one stream."""

import sys

import numpy as np
import pytest
from safetensors.numpy import load_file
from support.daemons.trainer_head import tensors_of
from support.trainers.hf_models import save_base, torch

from support.trainers.fp8_bases import save_file, save_fp8_base  # isort: skip
from safetensors.torch import load_file as load_torch  # isort: skip

pytestmark = [pytest.mark.extended, pytest.mark.preload("torch.distributed.fsdp")]

THREE_PYTHONS = ((sys.executable, "-P"),) * 3

RANK = """
import os, sys, torch, torch.distributed as dist
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
from transformers import AutoModelForCausalLM
from patchswarm import Publisher, share
from patchswarm.daemon.errors import DaemonError

rank, base = int(sys.argv[1]), sys.argv[2]
dist.init_process_group("gloo", init_method=f"file://{base}.store", rank=rank, world_size=2)
publisher = Publisher("qwen")
for wrap in (
    torch.nn.parallel.DistributedDataParallel,
    lambda model: FullyShardedDataParallel(model, device_id=torch.device("cpu")),
    lambda model: fully_shard(model, mesh=dist.init_device_mesh("cpu", (2,))),
):
    model = wrap(AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32))
    assert (publisher.publish_model_async(model) is None) == (rank == 1)
try:
    publisher.publish_model_async(model, dtype="float64")
    sys.exit("another layout was accepted")
except DaemonError as error:
    assert "layout_change" in str(error)
publisher.stage(share(model.state_dict(), rank, 2), rank=rank, world=2, label="shares", dtype="auto")
if rank == 0:
    publisher.commit(world=2, label="shares")
dist.barrier()
os._exit(0)
"""

DISAGREE = """
import os, sys, pytest, torch, torch.distributed as dist
from patchswarm import Publisher
from patchswarm.daemon.errors import BadInputError

rank = int(sys.argv[1])
dist.init_process_group("gloo", init_method=f"file://{sys.argv[2]}.store", rank=rank, world_size=2)
torch.manual_seed(0)
model, own, shared = torch.nn.Linear(2, 2), Publisher(f"x{rank}"), Publisher("qwen")
for publish in (own.publish_model, own.publish_model_async):
    with pytest.raises(BadInputError, match="'x0', but rank 1 names 'x1'"):
        publish(model)
shared.publish_model_async(model)
assert shared.publish_model(model) == 2
dist.barrier()
os._exit(0)
"""

OUTAGES = """
import os, sys, pytest, torch, torch.distributed as dist
from types import SimpleNamespace
from unittest import mock
from patchswarm import Publisher, ShardedPublishError
from patchswarm.daemon.ipc.errors import UnavailableError
from patchswarm.daemon.integrations import endpoint, trl
from patchswarm.daemon.trainer.sharded.publisher import _Publish

rank = int(sys.argv[1])
dist.init_process_group("gloo", init_method=f"file://{sys.argv[2]}.store", rank=rank, world_size=2)
publisher, part = Publisher("qwen", retry_s=0 if rank else 60), {f"half{rank}": torch.ones(4, 4)}
with mock.patch.object(_Publish, "_connect", side_effect=[UnavailableError("down")] * 3 + ["no tensor socket"]):
    assert publisher.publish_model(part) == 1

choice = {"token_ids": [rank], "logprobs": {"token_logprobs": [-1.0]}}
endpoint.Connection.generate = mock.AsyncMock(return_value=endpoint.Answer(mock.Mock(choices=[choice]), 1, 1, "east"))
args = mock.Mock(use_vllm=False, max_completion_length=4, generation_kwargs={}, ddp_timeout=60)
trainer = SimpleNamespace(args=args, processing_class=lambda text: {"input_ids": [7]})
rollout = trl.FleetRollout("127.0.0.1:1", trl.PatchswarmCallback(publisher), hosts=None)
assert [rollout(["a"], trainer)["completion_ids"] for _ in range(2)] == [[[rank]]] * 2
assert publisher.metrics.collect().get("patchswarm/samples") == (None if rank else 4)

assert (patient := Publisher("qwen", retry_s=1800)).publish_model(part) == 2
if rank:  # a leader that does not come is no outage
    with mock.patch("patchswarm.daemon.trainer.sharded.group._GRACE_S", 0):
        with pytest.raises(ShardedPublishError, match="rank 0 died or did not answer within 0.1 s"):
            patient.publish_model(part, timeout_s=0.1)
dist.barrier()
os._exit(0)
"""

ADAPTER = """
import os, sys, peft, torch, torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from transformers import AutoModelForCausalLM
from patchswarm import Publisher

rank, base = int(sys.argv[1]), sys.argv[2]
torch.manual_seed(0)
targets = ["q_proj", "v_proj", "gate_proj", "up_proj", "down_proj"]
config = peft.LoraConfig(r=3, target_modules=targets, init_lora_weights=False, use_rslora=True)
model = peft.get_peft_model(AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32), config)
if rank == 0:
    Publisher("qwen").publish_model(model)
dist.init_process_group("gloo", init_method=f"file://{base}.store", rank=rank, world_size=2)
fully_shard(model, mesh=dist.init_device_mesh("cpu", (2,)))
assert Publisher("qwen").publish_model(model) == 2
dist.barrier()
os._exit(0)
"""

NCCL_ONLY = """
import os, sys, pytest, torch, torch.distributed as dist
from torch.distributed.tensor import DTensor, Shard
from torch.testing._internal.distributed import fake_pg
from unittest import mock
from patchswarm import Publisher, ShardedPublishError
from patchswarm.daemon.trainer import collective

rank = int(sys.argv[1])
dist.init_process_group("cuda:fake", store=dist.FileStore(f"{sys.argv[2]}.store", 2), rank=rank, world_size=2)
with pytest.raises(RuntimeError, match="No backend type associated with device type cpu"):
    dist.broadcast(torch.ones(1), 0)
mesh, whole = dist.DeviceMesh("cuda", [0, 1], _init_backend=False), torch.arange(24.0).view(4, 6)
local = whole.chunk(2, 1)[rank].clone()
with mock.patch.object(torch.Tensor, "to", lambda self, _: self):  # the shard stays on the CPU, as FSDP2 offloads it
    model = {"w": DTensor.from_local(local, mesh, [Shard(1)], run_check=False)}
publisher, turns = Publisher("qwen"), dist.FileStore(f"{sys.argv[2]}.turns", 2)

if rank == 0:
    with pytest.raises(ShardedPublishError, match="not every rank called publish_model within 0.1 s: rank 1 did not"):
        publisher.publish_model(model, timeout_s=0.1)
    turns.set("timed out", "")
turns.wait(["timed out"])
with mock.patch.dict(os.environ, {"GLOO_SOCKET_IFNAME": "absent0"} if rank else {}):
    with pytest.raises(ShardedPublishError, match="rank 1 on .* cannot use gloo: .*absent0.*GLOO_SOCKET_IFNAME"):
        publisher.publish_model(model)
assert collective.on_rank_zero(lambda: "outcome") == "outcome"
with pytest.raises(ShardedPublishError, match="rank 0 is in its call 3 without a label, but rank 1 in its call 2"):
    publisher.publish_model(model)
assert publisher.publish_model(model, label="step 1") == 1
publisher.publish_model_async(model, label="outlives the training group")
local.zero_()
dist.destroy_process_group()
assert publisher.flush() == 2
"""

LATE = """
import os, sys, pytest, torch, torch.distributed as dist
from unittest import mock
from patchswarm import Publisher, ShardedPublishError
from patchswarm.daemon.errors import BadInputError, DaemonError
from patchswarm.daemon.trainer import collective
from patchswarm.daemon.trainer.sharded import group
from patchswarm.daemon.trainer.sharded.publisher import _Publish

rank = int(sys.argv[1])
dist.init_process_group("gloo", init_method=f"file://{sys.argv[2]}.store", rank=rank, world_size=2)
kept = Publisher("qwen")

def part(step):
    return {f"half{rank}": torch.full((4, 4), float(step))}

def refused(publish, *arguments, **options):
    with pytest.raises(DaemonError, match="may hold different steps.*new label"):
        publish(*arguments, **options)

def fall_behind(late, publish, label):
    if rank != late:
        with mock.patch.object(group, "_GRACE_S", 0), pytest.raises(ShardedPublishError, match="within 0.1 s"):
            publish(part(1), label=label, timeout_s=0.1)
    dist.barrier()

def anew(*arguments, **options):
    return Publisher("qwen").publish_model(*arguments, **options)

assert kept.publish_model(part(0), label="" if rank else "only on rank 0") == 1
cases = [(1, kept.publish_model, ""), (0, kept.publish_model_async, "latest"), (1, anew, "")]
for number, (late, publish, label) in enumerate(cases):
    fall_behind(late, Publisher("qwen").publish_model, label)
    for step in (1, 2):  # the late rank stays one step behind
        refused(publish, part(step + (rank != late)), label=label)
    assert kept.publish_model(part(4), label=f"step {number}") == 2 * number + 2
    assert kept.publish_model(part(5), label=label) == 2 * number + 3

refused(kept.publish_model, part(6 + rank), label=f"step {6 + rank}")  # rank 1 has skipped a call
assert kept.publish_model(part(8), label="step 8") == 8

if rank:
    with pytest.raises(BadInputError, match="timeout_s"):
        kept.publish_model(part(9), label="failed alone", timeout_s=0)
refused(kept.publish_model, part(9 + rank), label="failed alone")
pairs = iter(part(9).items())
refused(collective.on_head, kept, lambda: kept.publish(pairs), pairs, "failed alone")

if rank:  # interrupted between two phases, while the connection stays up
    with mock.patch.object(_Publish, "_share_latest", side_effect=KeyboardInterrupt), pytest.raises(KeyboardInterrupt):
        kept.publish_model(part(10), label="step 10")
else:
    with pytest.raises(ShardedPublishError, match="rank 1 died"):
        kept.publish_model(part(10), label="step 10")
assert kept.publish_model(part(11), label="step 11") == 9
dist.barrier()
os._exit(0)
"""

RETRY = """
import os, sys, pytest, torch, torch.distributed as dist
from unittest import mock
from patchswarm import Publisher, Shard, ShardedPublishError
from patchswarm.daemon.trainer.sharded import group

rank = int(sys.argv[1])
dist.init_process_group("gloo", init_method=f"file://{sys.argv[2]}.store", rank=rank, world_size=2)
torch.manual_seed(0)
weight, model = torch.zeros(4, 4), torch.nn.Linear(4, 4)
shards = {"w": Shard(weight, (8, 4), (4 * rank, 0))}

def fall_behind(late, source, label):
    for _ in range(2 * (rank != late)):
        with mock.patch.object(group, "_GRACE_S", 0), pytest.raises(ShardedPublishError, match="within 0.1 s"):
            Publisher("qwen").publish_model(source, label=label, timeout_s=0.1)
    dist.barrier()

for late in (0, 1):
    weight += 1
    fall_behind(late, shards, f"step {late}")
    assert Publisher("qwen").publish_model(shards, label=f"step {late}") == late + 1

for source, changing, label in ((shards, weight, "latest"), (model, model.bias.data, "newest")):
    fall_behind(1, source, label)
    changing += 1 - rank  # rank 0 goes on to its next step
    for _ in range(3):
        with pytest.raises(ShardedPublishError, match="may hold different steps"):
            Publisher("qwen").publish_model(source, label=label)

fall_behind(1, model, "step 4")
assert Publisher("qwen").publish_model(model, label="step 4", layout_change=True) == 3
dist.barrier()
os._exit(0)
"""

FROZEN_LEADER = """
import contextlib, os, signal, sys, time, pytest, torch.distributed as dist
from patchswarm.daemon.runtime.progress import limited_wait
from patchswarm.daemon.trainer import collective
from patchswarm.daemon.trainer.errors import LeaderLostError, ShardedPublishError
from patchswarm.daemon.trainer.sharded import group

rank = int(sys.argv[1])
dist.init_process_group("gloo", init_method=f"file://{sys.argv[2]}.store", rank=rank, world_size=2)
collective._FROZEN_S = limit_s = 3 * float(os.getenv("PATCHSWARM_TEST_TIME_FACTOR", 1))
leader, ranks = collective.from_all_ranks(os.getpid())[0], group.RankGroup(60)
group._GRACE_S, ranks.timeout_s, ranks.root_wait_s = 0, limit_s, 3600
calls = collective.on_rank_zero, lambda step: ranks.phase("waiting", limited_wait()(step) if rank == 0 else int, max)
for call in calls:
    assert call(lambda: time.sleep(1.5 * limit_s) or 7) == 7
    if rank:
        with pytest.raises(LeaderLostError):
            call(int)
        while open(f"/proc/{leader}/stat").read().rpartition(")")[2].split()[0] != "T":
            time.sleep(0.1)  # on a busy machine it may have been given up before it stopped
        os.kill(leader, signal.SIGCONT)
    else:
        with contextlib.suppress(ShardedPublishError):
            call(lambda: os.kill(leader, signal.SIGSTOP))
    dist.barrier()
os._exit(0)
"""

THREE_RANKS = """
import ctypes, os, signal, sys, threading, time, pytest, torch.distributed as dist
from patchswarm.daemon.trainer import collective
from patchswarm.daemon.trainer.errors import LeaderLostError, ShardedPublishError

rank = int(sys.argv[1])
dist.init_process_group("gloo", init_method=f"file://{sys.argv[2]}.store", rank=rank, world_size=3)
collective._FROZEN_S = limit_s = 3 * float(os.getenv("PATCHSWARM_TEST_TIME_FACTOR", 1))
pids = collective.from_all_ranks(os.getpid())
"""

FROZEN_BEFORE = """
dist.barrier()
if rank == frozen:
    os.kill(os.getpid(), signal.SIGSTOP)
try:
    call()
    seen = "returned"
except ShardedPublishError as error:
    seen = str(error)
assert rank == frozen or expected[rank] in seen, seen
turns = dist.FileStore(f"{sys.argv[2]}.turns", 3)
if rank != frozen and turns.add("done", 1) == 2:
    while open(f"/proc/{pids[frozen]}/stat").read().rpartition(")")[2].split()[0] != "T":
        time.sleep(0.1)  # on a busy machine it may have been given up before it stopped
    os.kill(pids[frozen], signal.SIGCONT)
dist.barrier()
"""

LATE_BUT_ALIVE = """
def come_late(late):
    if rank == late:
        ctypes.PyDLL(None).usleep(int(limit_s / 4 * 1e6))  # holds the GIL
        time.sleep(1.25 * limit_s)

come_late(0)
assert collective.on_rank_zero(lambda: 7) == 7
come_late(2)
assert collective.from_all_ranks(rank) == [0, 1, 2]
assert collective._on_rank(1, lambda: come_late(1) or 8, ()) == 8
assert collective._pulse().others == ([0, 1] if rank == 2 else [1 - rank, 2])
collective._JOIN_S = limit_s / 10
come_late(2)  # meanwhile rank 1 gets its outcome and exits
assert collective.on_rank_zero(lambda: 9) == 9
"""

INTERRUPTED = """
with pytest.raises(LeaderLostError if rank else SystemExit):
    collective.on_rank_zero(sys.exit)
dist.barrier()
dist.destroy_process_group()
while any(each.name.startswith("patchswarm-") for each in threading.enumerate()):
    time.sleep(0.01)
"""

EXITS_WHILE_BEATING = """
import atexit, sys, threading, time
atexit.register(lambda: any(each.name == "patchswarm-beat" for each in threading.enumerate()) and os._exit(1))
import os, torch.distributed as dist
from patchswarm.daemon.trainer import collective, pulse

dist.init_process_group("gloo", init_method=f"file://{sys.argv[2]}.store", rank=int(sys.argv[1]), world_size=2)
pulse._BEATS_PER_LIMIT = collective._FROZEN_S * 1000
collective.from_all_ranks(None)
time.sleep(0.1)
"""

CALLS_AT_EXIT = """
import atexit, os, sys
atexit.register(lambda: os._exit(collective.on_rank_zero(lambda: 7) - 7))
import torch.distributed as dist
from patchswarm.daemon.trainer import collective

dist.init_process_group("gloo", init_method=f"file://{sys.argv[2]}.store", rank=int(sys.argv[1]), world_size=2)
collective.from_all_ranks(None)
sys.exit(1)
"""

DESTROYS_GROUP = """
import os, sys, weakref, torch.distributed as dist
from patchswarm.daemon.trainer import collective

dist.init_process_group("gloo", init_method=f"file://{sys.argv[2]}.store", rank=int(sys.argv[1]), world_size=2)
collective.from_all_ranks(None)
dist.barrier()
link = weakref.ref(collective._pulse().link)
dist.destroy_process_group()
os._exit(link() is not None)
"""

STORED_DRAFT = """
import os, sys, torch.distributed as dist
from safetensors.torch import load_file
from patchswarm import Publisher

rank, base = int(sys.argv[1]), sys.argv[2]
dist.init_process_group("gloo", init_method=f"file://{base}.store", rank=rank, world_size=2)
draft = {name: each for name, each in load_file(f"{base}/model.safetensors").items() if ".layers.2." in name}
Publisher("qwen", side_files=base).publish_model(draft if rank else load_file(f"{base}.plain"), fp8_block=16)
dist.barrier()
os._exit(0)
"""

STAGED_SHARES = """
import sys
import torch, torch.distributed as dist
from torch.distributed.tensor import distribute_tensor, init_device_mesh, Replicate, Shard
from patchswarm.daemon.trainer.errors import BadTensorError
from patchswarm.daemon.trainer.publisher import Publisher, share

rank, store = int(sys.argv[1]), sys.argv[2]
dist.init_process_group("gloo", rank=rank, world_size=2, init_method=f"file://{store}")
mesh = init_device_mesh("cpu", (2,))
state = {}
for number in range(6):
    whole = torch.arange(30, dtype=torch.float32).reshape(10, 3) + 100 * number
    state[f"layer{number}"] = distribute_tensor(whole, mesh, [Shard(number % 2)])
state["norm"] = distribute_tensor(torch.ones(4), mesh, [Replicate()])
state["step"] = torch.tensor(7)
publisher = Publisher("qwen")
try:
    publisher.publish(state)
except BadTensorError as error:
    assert "DTensor" in str(error) and "share(" in str(error)
else:
    raise AssertionError("half a tensor was published")
publisher.stage(share(state, rank, 2), rank=rank, world=2, label="step 7", dtype=torch.bfloat16)
dist.barrier()
if rank == 0:
    assert publisher.commit(world=2, label="step 7") == 1
dist.barrier()
dist.destroy_process_group()
"""


def test_dtensors_of_two_ranks_become_one_version(head, run_ranks):
    run_ranks(STAGED_SHARES)
    found = {name: each for path in head.path().glob("*.safetensors") for name, each in load_torch(path).items()}
    for number in range(6):
        expected = (torch.arange(30, dtype=torch.float32).reshape(10, 3) + 100 * number).to(torch.bfloat16)
        assert torch.equal(found[f"layer{number}"], expected)
    assert torch.equal(found["norm"], torch.ones(4, dtype=torch.bfloat16))
    assert found["step"] == 7
    assert len(list(head.path().glob("*.safetensors"))) == 3, "rank 1 has a file of floats, rank 0 one of integers too"


@pytest.mark.slow
def test_ranks_wait_for_a_slow_leader_but_not_for_a_frozen_one(run_ranks):
    run_ranks(FROZEN_LEADER)


@pytest.mark.slow
@pytest.mark.timeout(120)
@pytest.mark.parametrize(
    ("call", "frozen", "expected"),
    [
        ("on_rank_zero(int)", 0, {1: "rank 0 died, froze", 2: "rank 0 died, froze"}),
        ("on_rank_zero(int)", 2, {0: "rank 2 died or froze", 1: "returned"}),
        ("_on_rank(2, int, ())", 2, {0: "rank 2 died, froze", 1: "rank 2 died, froze"}),
        ("from_all_ranks(0)", 0, {1: "rank 0 died, froze", 2: "rank 0 died, froze"}),
        ("wait_for_ranks(3600)", 2, {0: "rank 2 died, froze", 1: "gave up on another rank"}),
    ],
    ids=["leader", "follower", "later_leader", "collector", "contributor"],
)
def test_a_rank_that_froze_before_a_call_is_given_up_and_named(run_ranks, call, frozen, expected):
    case = f"call, frozen, expected = lambda: collective.{call}, {frozen}, {expected}"
    run_ranks(THREE_RANKS + case + FROZEN_BEFORE, pythons=THREE_PYTHONS)


@pytest.mark.slow
def test_a_late_rank_is_waited_for_while_it_lives(run_ranks):
    run_ranks(THREE_RANKS + LATE_BUT_ALIVE, pythons=THREE_PYTHONS)


def test_an_interrupted_leader_frees_the_others_and_beats_end_with_the_process_group(run_ranks):
    run_ranks(THREE_RANKS + INTERRUPTED, pythons=THREE_PYTHONS)


@pytest.mark.slow
@pytest.mark.real_start
def test_beats_end_before_python_exits(run_ranks):
    run_ranks(EXITS_WHILE_BEATING)


@pytest.mark.slow
@pytest.mark.real_start
def test_an_exit_handler_may_still_take_a_step(run_ranks):
    run_ranks(CALLS_AT_EXIT)


def test_the_link_is_gone_once_the_group_is_destroyed(run_ranks):
    """A thread that frees it later may do so while Python exits, which aborts the process on 3.11."""
    run_ranks(DESTROYS_GROUP)


def test_ranks_that_name_different_streams_all_get_an_error(run_ranks):
    run_ranks(DISAGREE)


def test_ranks_wait_as_their_leader_decides_and_stay_in_step_through_rollouts(run_ranks):
    run_ranks(OUTAGES)


def test_ranks_in_different_calls_are_all_refused_until_a_new_label_joins_them(head, run_ranks):
    run_ranks(LATE)
    assert head.labels()[::8] == ["only on rank 0", "step 11"]
    assert {float(half[0, 0]) for half in load_file(head.path() / "model.safetensors").values()} == {11}


@pytest.mark.slow
def test_a_rank_may_try_the_same_weights_again_until_a_late_one_comes(head, run_ranks):
    run_ranks(RETRY)
    assert head.labels() == ["step 0", "step 1", "step 4"]


def test_a_later_rank_may_hold_the_draft_layer_as_an_fp8_base_stores_it(head, run_ranks, tmp_path):
    save_file(save_fp8_base(tmp_path / "base", draft=True), tmp_path / "base.plain")
    run_ranks(STORED_DRAFT, tmp_path / "base")
    assert tensors_of(head.path()) == tensors_of(tmp_path / "base")


def test_offloaded_shards_need_no_backend_for_the_cpu_and_faults_of_gloo_are_named(head, run_ranks):
    run_ranks(NCCL_ONLY)
    for version in (1, 2):
        assert np.array_equal(load_file(head.path(version) / "model.safetensors")["w"], np.arange(24).reshape(4, 6))


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_every_wrapper_gives_the_base_checkpoint_and_an_error_reaches_both_ranks(head, run_ranks, tmp_path):
    base = save_base(tmp_path / "base")
    run_ranks(RANK, base)
    for version in (1, 2, 3, 4):
        assert tensors_of(head.path(version)) == tensors_of(base)


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_sharded_adapter_is_converted_like_a_whole_one(head, run_ranks, tmp_path):
    pytest.importorskip("peft")
    run_ranks(ADAPTER, save_base(tmp_path / "base", "qwen3_moe"))
    assert tensors_of(head.path(2)) == tensors_of(head.path(1))
    assert "base_model.model.model.layers.1.mlp.experts.2.up_proj.lora_B.weight" in tensors_of(head.path(2))
