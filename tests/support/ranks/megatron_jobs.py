"""What the ranks of the Megatron tests run. `job` is the rank's own namespace."""

import importlib.util
import re
import sys
import zlib
from argparse import Namespace
from types import SimpleNamespace
from unittest import mock

import torch
import torch.distributed as dist
from cpu_frameworks import cpu_megatron
from megatron.bridge import AutoBridge
from megatron.bridge.models.conversion import param_mapping
from megatron.bridge.models.conversion.mapping_registry import MegatronMappingRegistry
from megatron.bridge.models.qwen.qwen3_moe_bridge import Qwen3MoEBridge
from megatron.core import parallel_state as mpu
from megatron.core.tensor_parallel import set_defaults_if_not_set_tensor_model_parallel_attributes
from megatron.core.utils import unwrap_model
from safetensors.torch import save_file
from support.trainers import miles_protocol

from patchswarm import MegatronModel, Publisher


def start(job, stream, base, *, tp=1, pp=1, vp=None, ep=1, etp=1, **optimizer):
    chunks = cpu_megatron.build(
        base,
        tensor_model_parallel_size=tp,
        pipeline_model_parallel_size=pp,
        virtual_pipeline_model_parallel_size=vp,
        expert_model_parallel_size=ep,
        expert_tensor_parallel_size=etp,
    )
    # Norms and biases start as constants, and the experts of all ranks alike, which would hide a mix-up.
    for stage, chunk in enumerate(chunks):
        for name, parameter in chunk.named_parameters():
            set_defaults_if_not_set_tensor_model_parallel_attributes(parameter)  # as Megatron's get_model does
            owner = mpu.get_expert_model_parallel_rank() if ".experts." in name else None
            part = mpu.get_tensor_model_parallel_rank() if "qkv.bias" in name else None
            if parameter.ndim == 1 or owner is not None:
                seed = zlib.crc32(repr((mpu.get_pipeline_model_parallel_rank(), stage, name, owner, part)).encode())
                parameter.data += torch.randn(parameter.shape, generator=torch.Generator().manual_seed(seed)) / 50
    job.chunks, job.optimizer = cpu_megatron.with_optimizer(chunks, **optimizer)
    job.model, job.base, job.stream, job.steps = job.chunks if vp else job.chunks[0], base, stream, 0
    job.publisher = Publisher(stream, side_files=base)


def train(job):
    job.steps += 1
    cpu_megatron.train(job.chunks, job.optimizer, job.steps)


def counting_gathers():
    """Count the real calls of all_gather and broadcast: a stand-in's never reach the process group."""
    counter = mock.Mock()

    def counted(name):
        real = getattr(dist.ProcessGroup, name)

        def call(group, outputs, *arguments, **options):
            if (outputs[0][0] if name == "allgather" else outputs[0]).is_floating_point():
                counter()
            return real(group, outputs, *arguments, **options)

        return call

    return counter, mock.patch.multiple(
        dist.ProcessGroup, allgather=counted("allgather"), broadcast=counted("broadcast")
    )


def publish(job, *, background=False, **options):
    """Return the result, and how many tensors the conversion gathered."""
    counter, counting = counting_gathers()
    with counting:
        if background:
            job.publisher.publish_model_async(job.model, timeout_s=120, **options)
        else:
            job.publisher.publish_model(job.model, timeout_s=120, **options)
    if background:
        before = [(each, each.detach().clone()) for chunk in job.chunks for each in chunk.parameters()]
        for parameter, _ in before:
            parameter.data.zero_()
        job.publisher.flush()
        for parameter, values in before:
            parameter.data.copy_(values)
    return job.publisher.last, counter.call_count


def gather_by_hand(job):
    """Return a Qwen model's checkpoint, from Megatron's documented layout alone."""
    own = {}
    for chunk in unwrap_model(job.chunks):
        config = chunk.config
        for name, parameter in chunk.named_parameters():
            key = re.sub(
                r"decoder\.layers\.(\d+)", lambda m, c=chunk: f"{c.decoder.layers[int(m[1])].layer_number - 1}", name
            )
            rank = mpu.get_tensor_model_parallel_rank()
            if expert := re.search(r"local_experts\.(\d+)", key):
                first = (
                    mpu.get_expert_model_parallel_rank() * config.num_moe_experts // config.expert_model_parallel_size
                )
                key, rank = key.replace(expert[0], str(first + int(expert[1]))), mpu.get_expert_tensor_parallel_rank()
            own[key, rank] = parameter.detach().clone()
    ranks, parts = [None] * job.world, {}
    dist.all_gather_object(ranks, own)
    for (key, rank), tensor in (item for each in ranks for item in each.items()):
        assert torch.equal(parts.setdefault(key, {}).setdefault(rank, tensor), tensor), f"replicas of {key} differ"
    whole = {}
    for key, by_rank in parts.items():
        whole |= _converted(key, [by_rank[rank] for rank in sorted(by_rank)], config)
    if config.share_embeddings_and_output_weights:
        whole.pop("lm_head.weight", None)
    return whole


def _converted(key, parts, config):
    if key.endswith(("word_embeddings.weight", "output_layer.weight")):
        assert sum(map(len, parts)) > config.vocab_size
        return {
            "lm_head.weight" if "output" in key else "model.embed_tokens.weight": torch.cat(parts)[: config.vocab_size]
        }
    if "final_layernorm" in key:
        return {"model.norm.weight": parts[0]}
    name = f"model.layers.{key}".replace("self_attention", "self_attn")
    if "linear_qkv" in name:
        heads = config.num_attention_heads // config.num_query_groups
        groups = torch.cat(parts).unflatten(0, (config.num_query_groups, heads + 2, -1))
        split = zip("qkv", groups.split([heads, 1, 1], 1), strict=True)
        return {name.replace("linear_qkv", f"{kind}_proj"): each.flatten(0, 2) for kind, each in split}
    if "linear_fc1" in name:
        split = zip(("gate_proj", "up_proj"), zip(*(part.chunk(2) for part in parts), strict=True), strict=True)
        return {name.replace("linear_fc1", kind): torch.cat(halves) for kind, halves in split}
    if "linear_" in name:
        return {name.replace("linear_fc2", "down_proj").replace("linear_proj", "o_proj"): torch.cat(parts, 1)}
    assert all(torch.equal(part, parts[0]) for part in parts), f"replicas of {key} differ"
    name = re.sub(r"\.([qk])_layernorm", r".\1_norm", name).replace("pre_mlp", "post_attention")
    return {name.replace("router", "gate"): parts[0]}


def save(job, folder):
    """Write the reference. Norms and experts are laid out as `use_unusual_bridge` has asked."""
    whole = gather_by_hand(job)
    if isinstance(job.model, MegatronModel):
        whole = {name: each + 1 if name.endswith("q_norm.weight") else each for name, each in whole.items()}
        for prefix in {name.partition("experts")[0] + "experts" for name in whole if "experts" in name}:
            gate, up, down = (
                torch.stack([whole.pop(f"{prefix}.{expert}.{kind}_proj.weight") for expert in range(4)])
                for kind in ("gate", "up", "down")
            )
            whole |= {f"{prefix}.gate_up_proj": torch.cat([gate, up], 1), f"{prefix}.down_proj": down.mT}
    if job.rank == 0:
        folder.mkdir()
        save_file({name: each.contiguous().clone() for name, each in whole.items()}, folder / "model.safetensors")


def as_transformer_engine(job):
    """Return chunks with the same parameters under the names of Transformer Engine's layers, which need CUDA.

    Call the second result to restore Megatron's own layers.
    """
    undo = []

    def put(module, name, value):
        undo.append((module, name, getattr(module, name, None)))
        setattr(module, name, value)

    for layer in (layer for chunk in unwrap_model(job.chunks) for layer in chunk.decoder.layers):
        put(layer.self_attention.linear_qkv, "layer_norm_weight", layer.input_layernorm.weight)
        put(layer, "input_layernorm", None)
        linear = layer.self_attention.linear_qkv
        put(linear, "__class__", type("TELayerNormColumnParallelLinear", (type(linear),), {}))
        grouped = torch.nn.Module()
        for name, kind in (("linear_fc1", "Column"), ("linear_fc2", "Row")):
            linear = type(f"TE{kind}ParallelGroupedLinear", (torch.nn.Module,), {"config": layer.config})()
            for number, expert in enumerate(layer.mlp.experts.local_experts):
                setattr(linear, f"weight{number}", getattr(expert, name).weight)
            setattr(grouped, name, linear)
        put(layer.mlp, "experts", grouped)
    return lambda: [setattr(*each) for each in reversed(undo)]


def publish_grouped(job, **options):
    restore = as_transformer_engine(job)
    try:
        with unusual_mappings() if isinstance(job.model, MegatronModel) else mock.patch.dict({}):
            return publish(job, **options)
    finally:
        restore()


def use_unusual_bridge(job):
    job.model = MegatronModel(job.chunks, AutoBridge.from_hf_pretrained(str(job.base)))


def unusual_mappings():
    """Give Qwen3 the bridge's mappings of other families: norms that are offset by one, and experts in 3-D tensors."""
    usual, ours, theirs = Qwen3MoEBridge.mapping_registry, "decoder.layers.*.", "model.layers.*."

    def registry(self):
        return MegatronMappingRegistry(
            param_mapping.RMSNorm2ZeroCenteredRMSNormMapping(
                f"{ours}self_attention.q_layernorm.weight", f"{theirs}self_attn.q_norm.weight"
            ),
            param_mapping.FusedGatedExpertMapping(
                f"{ours}mlp.experts.linear_fc1.weight*", f"{theirs}mlp.experts.gate_up_proj"
            ),
            param_mapping.FusedExpertMapping(
                f"{ours}mlp.experts.linear_fc2.weight*", f"{theirs}mlp.experts.down_proj", transpose_on_export=True
            ),
            *usual(self).mappings,
        )

    return mock.patch.object(Qwen3MoEBridge, "mapping_registry", registry)


def publish_untraced(job):
    with mock.patch("patchswarm.daemon.trainer.export.local_conversion.trace", side_effect=NotImplementedError):
        return publish(job)


def publish_with_base(job, base, **options):
    job.publisher = Publisher(job.stream, side_files=base)
    return publish(job, **options)


class Engine:
    """Records the calls that an updater makes on an engine's Ray actor, or on the HTTP client that replaces it."""

    def __init__(self):
        self.calls = []

    def __getattr__(self, name):
        def remote(*arguments, **options):
            self.calls.append(
                (name, options.get("weight_version", options.get("target_version", *arguments or [None])))
            )
            return {"success": True}

        async def call(**options):
            return remote(**options)

        call.remote = remote
        return call


def start_framework(job, name, checkout):
    """Do what the framework's actor does at its start, with its real modules. Ray and SGLang are placeholders."""
    sys.path.insert(0, checkout)
    config = job.chunks[0].config
    args = Namespace(
        **{key: getattr(config, key) for key in ("hidden_size", "kv_channels", "num_attention_heads", "vocab_size")},
        num_query_groups=config.num_query_groups,
        num_experts=config.num_moe_experts,
        q_lora_rank=None,
        swiglu=True,
        hf_checkpoint=str(job.base),
        patchswarm_stream=job.stream,
        update_weight_disk_dir=str(job.base.with_name(f"{job.stream}-deltas")),
        update_weight_local_checkpoint_dir="/unused",
        update_weight_delta_encoding="xor",
        update_weight_delta_checksum="xxh3-128",
        custom_update_weight_post_write_path=None,
        pause_generation_mode="retract",
        **{"update_weight_mode": "delta"} if name == "slime" else {"update_weight_transfer_mode": "disk-delta"},
    )
    path = "update_weight_from_disk_delta" if name == "slime" else "update_weight_from_distributed.delta"
    with cpu_megatron.placeholders(name):
        importlib.import_module(f"{name}.utils.distributed_utils").init_gloo_group()
        reloadable = importlib.import_module(f"{name}.utils.reloadable_process_group")
        reloadable.available_memory = lambda: {"free_GB": 80}  # of a GPU, which it checks before a collective
        reloadable.monkey_patch_torch_dist()
        has_registry = importlib.util.find_spec(f"{name}.utils.function_registry")
        load = importlib.import_module(f"{name}.utils.{'function_registry' if has_registry else 'misc'}").load_function
        load(f"patchswarm.integrations.{name}.publish_from_shards")(args)
        module = importlib.import_module(f"{name}.backends.megatron_utils.update_weight.{path}")
    module.ray = SimpleNamespace(get=lambda results: results)
    if name == "miles":
        groups = {"tp": mpu.get_tensor_model_parallel_group(), "pp": mpu.get_pipeline_model_parallel_group()}
        groups |= {"ep": mpu.get_expert_model_parallel_group(), "etp": mpu.get_expert_tensor_parallel_group()}
        state = {key: SimpleNamespace(rank=each.rank(), size=each.size(), group=each) for key, each in groups.items()}
        importlib.import_module("miles.backends.training_utils.parallel").set_parallel_state(SimpleNamespace(**state))
    job.new_updater = lambda: module.UpdateWeightFromDiskDelta(
        args, job.chunks, None, model_name="qwen3moeconfig", quantization_config=None
    )
    restart_framework(job)


def update_as_protocol(job):
    """Update as a later miles does. It gathers with a function that the checkout has too."""
    if not isinstance(job.updater, miles_protocol.WeightUpdater):
        module, args = SimpleNamespace(UpdateWeightFromDiskDelta=miles_protocol.Protocol), job.updater.args
        sys.modules.update({miles_protocol.MODULE: module, "miles.backends.megatron_utils.sglang": mock.Mock()})
        with cpu_megatron.placeholders("miles"):
            importlib.import_module("patchswarm.integrations.miles").publish_from_shards(args)
        iterator = SimpleNamespace(args=args, model=job.chunks, model_name="qwen3moeconfig", quantization_config=None)
        iterator.iter_hf_weights = mock.Mock(side_effect=AssertionError("this gathers the model"))
        job.updater = miles_protocol.WeightUpdater(module.UpdateWeightFromDiskDelta(), iterator)
    restore, (counter, counting) = as_transformer_engine(job), counting_gathers()
    with counting:
        job.updater.update_weights()
    restore()
    return job.updater.protocol.patchswarm.last, counter.call_count


def restart_framework(job):
    job.updater, job.engine = job.new_updater(), Engine()
    job.updater.connect_rollout_engines([job.engine], None)


def update_weights(job):
    restore, (counter, counting) = as_transformer_engine(job), counting_gathers()
    job.engine.calls.clear()
    with counting:
        job.updater.update_weights()
    restore()
    return job.updater.patchswarm.last, counter.call_count, job.engine.calls, job.updater.pop_metrics()
