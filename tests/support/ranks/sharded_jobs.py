"""What the ranks of the sharded publishing tests run. `job` is the rank's own namespace."""

import functools
import gc
import os
import signal
import threading
import time
from contextlib import nullcontext
from types import SimpleNamespace
from unittest import mock

import torch
import transformers
from safetensors.torch import load_file, save_file
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Partial, Replicate, Shard, distribute_tensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

import patchswarm
from patchswarm import Publisher
from patchswarm.daemon.integrations.trl import PatchswarmCallback
from patchswarm.daemon.trainer import collective
from patchswarm.daemon.trainer.link import Link
from patchswarm.daemon.trainer.sharded import exchange, group
from patchswarm.daemon.trainer.sharded.group import RankGroup
from patchswarm.daemon.trainer.transport.channel import Channel


def new_model(kind):
    """Row counts that 2 and 4 do not divide, and 3 experts, so that one of 4 ranks has none."""
    torch.manual_seed(0)
    sizes = {"vocab_size": 4001, "hidden_size": 72, "intermediate_size": 203, "num_hidden_layers": 2}
    sizes |= {"num_attention_heads": 4, "num_key_value_heads": 2}
    if kind == "dense":
        return transformers.LlamaForCausalLM(transformers.LlamaConfig(tie_word_embeddings=True, **sizes))
    config = transformers.Qwen3MoeConfig(num_experts=3, num_experts_per_tok=2, moe_intermediate_size=40, **sizes)
    return transformers.Qwen3MoeForCausalLM(config)


@functools.cache
def grid(*shape):
    """Made once, because every gloo group has a thread that polls for as long as the rank lives."""
    return init_device_mesh("cpu", shape, mesh_dim_names=("outer", "inner"))


def forget(job):
    """Drop the model and the publishers, each of which has a gloo group."""
    for name in vars(job).keys() - {"rank", "world"}:
        delattr(job, name)
    gc.collect()


def start(job, stream, kind="dense", *, replicas=1, sharded=True, **options):
    job.kind, job.model, job.publisher = kind, new_model(kind), Publisher(stream, **options)
    mesh = grid(replicas, job.world // replicas) if replicas > 1 else init_device_mesh("cpu", (job.world,))
    for module in (*job.model.model.layers, job.model) if sharded else ():
        fully_shard(module, mesh=mesh)
    job.optimizer = torch.optim.AdamW(job.model.parameters(), lr=3e-7, fused=True)


def train(job):
    tokens = torch.randint(0, 4001, (2, 8))
    job.model(tokens, labels=tokens).loss.backward()
    job.optimizer.step()
    job.optimizer.zero_grad()


def whole(job):
    """Return an unsharded model with the same weights, on rank 0."""
    state = {
        key: each.full_tensor() if isinstance(each, DTensor) else each for key, each in job.model.state_dict().items()
    }
    if job.rank:
        return None
    with torch.random.fork_rng():
        model = new_model(job.kind)
    model.load_state_dict(state)
    return model


def save(job, folder):
    """Write the reference: `save_pretrained` of an unsharded model with the same weights."""
    if model := whole(job):
        model.to(torch.bfloat16).save_pretrained(folder)


def results(job):
    return dict(job.publisher.results)


def publish_with_own_label(job):
    return publish(job, label=f"rank {job.rank}")


def publish(job, **options):
    with mock.patch.object(DTensor, "full_tensor", side_effect=AssertionError("a tensor was gathered")):
        version = job.publisher.publish_model(job.model, **{"dtype": "bfloat16", "timeout_s": 120} | options)
    assert version == job.publisher.last.version
    return job.publisher.last


def publish_async(job, **options):
    """Publish in the background. That can only start once the weights are overwritten."""
    state = job.model if isinstance(job.model, dict) else job.model.state_dict()
    values = (each for value in state.values() for each in (value if isinstance(value, list) else [value]))
    live = [each.to_local() if isinstance(each, DTensor) else getattr(each, "local", each) for each in values]
    before, overwritten, send = [each.clone() for each in live], threading.Event(), Channel.send

    def send_later(channel, message):
        assert threading.current_thread() is threading.main_thread() or overwritten.wait(120)
        send(channel, message)

    with mock.patch.object(Channel, "send", send_later):
        future = job.publisher.publish_model_async(job.model, **{"dtype": "bfloat16", "timeout_s": 120} | options)
        for each in live:
            each.zero_()
        overwritten.set()
        version = job.publisher.flush()
    for each, old in zip(live, before, strict=True):
        each.copy_(old)
    assert (future and future.result()) == (None if job.rank else version)
    return job.publisher.last


def publish_to_streams(job, references):
    """Publish the same weights to several streams at once, each like its own quantized checkpoint."""
    job.publishers = getattr(job, "publishers", {})
    for stream, reference in references.items():
        publisher = job.publishers.setdefault(stream, Publisher(stream))
        publisher.publish_model_async(job.model, quantize_like=reference, timeout_s=120)
    return [job.publishers[stream].flush() and job.publishers[stream].last for stream in references]


def restart_with_columns(job, stream, folder, *, as_released=False, **options):
    """Publish a folder's matrices from a new Publisher, cut within their groups. `as_released` follows 0.4.0."""
    job.publisher, job.model = Publisher(stream), {}
    for name, whole in load_file(folder / "model.safetensors").items():
        first, end = 24 * job.rank, 24 * (job.rank + 1) if job.rank + 1 < job.world else None
        job.model[name] = patchswarm.Shard(whole[:, first:end], shape=whole.shape, offsets=(0, first))
    with mock.patch.object(RankGroup, "waits_together", not as_released):
        return publish(job, **options)


def begin_async(job):
    job.publisher.publish_model_async(job.model, dtype="bfloat16", timeout_s=120)


def flush(job):
    job.publisher.flush()
    return job.publisher.last


def publish_on_head(job, stream):
    publisher, pairs = Publisher(stream), iter([("w", torch.ones(3))])
    return collective.on_head(publisher, lambda: (job.rank, publisher.publish(pairs)), pairs)


def call_back(job, event, output_dir, step):
    """Send an event of the transformers Trainer to a callback that publishes saved checkpoints."""
    job.callback = getattr(job, "callback", None) or PatchswarmCallback(job.publisher, dtype="bfloat16")
    state = SimpleNamespace(global_step=step, is_world_process_zero=job.rank == 0)
    getattr(job.callback, event)(SimpleNamespace(output_dir=output_dir), state, None, model=job.model)
    return job.callback.version, job.publisher.last


def metrics(job):
    return job.publisher.metrics.collect()


def die_while_swapping(job, rank, **options):
    dying = mock.patch.object(Link, "swap", side_effect=lambda *_: os.kill(os.getpid(), signal.SIGKILL))
    with dying if job.rank == rank else nullcontext():
        return publish_async(job, **options)


def start_in_two_dimensions(job, stream):
    """FSDP2 on top of tensor parallelism, whose rows are strided shards."""
    job.kind, job.model, job.publisher = "moe", new_model("moe"), Publisher(stream)
    mesh = grid(2, 2)
    for layer in job.model.model.layers:
        plan = {"q_proj": ColwiseParallel(), "k_proj": ColwiseParallel(), "o_proj": RowwiseParallel()}
        parallelize_module(layer.self_attn, mesh["inner"], plan)
    fully_shard(job.model, mesh=mesh["outer"])


def start_stages(job, stream):
    """Two pipeline stages of a transformers model, each sharded over half of the ranks."""
    job.model, job.publisher, stage = new_model("moe"), Publisher(stream), 2 * job.rank // job.world
    job.model.model.layers[1 - stage] = torch.nn.Identity()
    if stage:
        job.model.model.embed_tokens = None
    else:
        job.model.model.norm = job.model.lm_head = None
    fully_shard(job.model, mesh=grid(2, job.world // 2)["inner"])


def start_shards(job, stream, base, tensors=None):
    """Two pipeline stages with two tensor-parallel ranks each, which pass `tensors` or the base's as shards."""
    job.model, job.publisher, (stage, half) = {}, Publisher(stream, side_files=base), divmod(job.rank, 2)
    for name, whole in load_file((tensors or base) / "model.safetensors").items():
        if stage != (".layers.1." in name or name.startswith(("lm_head", "model.norm"))):
            continue
        dim = int(name.endswith(("o_proj.weight", "down_proj.weight")))
        chunks = whole.float().tensor_split(4 if "q_proj" in name else 2, dim)
        starts = [sum(each.shape[dim] for each in chunks[:number]) for number in range(len(chunks))]
        shards = [
            patchswarm.Shard(each, whole.shape, [start * (axis == dim) for axis in range(whole.ndim)])
            for each, start in zip(chunks, starts, strict=True)
        ]
        job.model[name] = shards[half::2] if whole.ndim == 2 else whole


def start_built(job, stream, base, build):
    job.model, job.publisher = build(), Publisher(stream, side_files=base)
    fully_shard(job.model.float(), mesh=init_device_mesh("cpu", (job.world,)))


def publish_with_fault(job, rank, message, pid=None, number=signal.SIGKILL, **options):
    """Signal `pid`, or the rank itself, before it first sends a kind of message or after it first receives it."""
    send, receive, armed = Channel.send, Channel.receive, [True] * (job.rank == rank)

    def passing(each):
        if type(each).__name__ == message and armed:
            armed.clear()
            os.kill(pid or os.getpid(), number)
        return each

    with (
        mock.patch.object(Channel, "send", lambda self, each: send(self, passing(each))),
        mock.patch.object(Channel, "receive", lambda self, kind: passing(receive(self, kind))),
    ):
        return publish(job, **options)


def publish_with_pauses(job, rank, pauses_s, **options):
    """Make a rank pause before its first reads for other ranks, which meanwhile wait in the exchange of shards."""
    read, left = exchange._read, list(pauses_s) * (job.rank == rank)

    def slowly(*arguments):
        while left:
            time.sleep(left.pop())
            read(*arguments)
        read(*arguments)

    with mock.patch.object(exchange, "_read", slowly), mock.patch.object(group, "_GRACE_S", 0):
        return publish(job, **options)


def publish_without(job, rank, **options):
    return None if job.rank == rank else publish(job, **options)


def mixed_placements(job, stream, folder, **options):
    """Tensors of 4 ranks in every kind of placement. `folder` gets them whole."""
    torch.manual_seed(1)
    mesh = grid(2, 2)
    placements = {
        "columns": (Replicate(), Shard(1)),
        "tiles": (Shard(0), Shard(1)),
        "nested": (Shard(0), Shard(0)),
        "replicated": (Replicate(), Replicate()),
    }
    names = [*placements, "partial", "stage.0", "stage.1", *(f"expert.{rank}" for rank in range(4))]
    whole = {name: torch.randn(37, 50).bfloat16() for name in names}
    plain = {"scalar": torch.tensor(7), "empty": torch.zeros(0, 3).bfloat16(), "mask": torch.rand(1001) > 0.5}
    plain["transposed"] = torch.randn(1500, 1501).bfloat16().T  # longer than one buffer
    own = {name: distribute_tensor(whole[name], mesh, each) for name, each in placements.items()}
    own["partial"] = DTensor.from_local(whole["partial"] / 2, mesh, (Partial(), Replicate()))
    own[f"stage.{job.rank // 2}"] = distribute_tensor(whole[f"stage.{job.rank // 2}"], mesh["inner"], [Shard(1)])
    own[f"expert.{job.rank}"] = whole[f"expert.{job.rank}"]
    job.model, job.publisher = own | plain, Publisher(stream, **options)
    if job.rank == 0:
        folder.mkdir()
        save_file({name: each.contiguous() for name, each in (whole | plain).items()}, folder / "model.safetensors")


def local_expert_numbers(job, stream):
    job.model, job.publisher = {"experts.0.weight": torch.full((4, 4), float(job.rank))}, Publisher(stream)


def hook_state(job, rank, doubled=None, added=None):
    """Give one rank's state dict a tensor in new memory, or a new tensor."""

    def hook(_module, state, *_):
        state.update({doubled: state[doubled] * 2} if doubled else {added: torch.ones(3)})

    if job.rank == rank:
        job.model.register_state_dict_post_hook(hook)
