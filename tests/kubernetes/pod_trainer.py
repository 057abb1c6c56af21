"""The trainer that the examples run in tests, under torchrun or as a Ray job. Each rank publishes its rows of a model.

A step's weights depend only on the seed and the step, so a restarted trainer needs no checkpoint: it goes on after the
stream's latest version. Rank 0 prints a JSON line for each version, with the digest that the stand-in engine answers.
"""

import argparse
import itertools
import json
import os
import signal
import socket
import tempfile
import time
from datetime import timedelta
from pathlib import Path

WIDTH, VOCABULARY = 128, 256
LLAMA = {
    "architectures": ["LlamaForCausalLM"],
    "model_type": "llama",
    "dtype": "bfloat16",
    "eos_token_id": None,
    "vocab_size": VOCABULARY,
    "hidden_size": WIDTH,
    "intermediate_size": WIDTH,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "max_position_embeddings": 2048,
    "tie_word_embeddings": False,
}


def shapes(model):
    if model == "matrices":
        return {f"w{number}": (VOCABULARY, WIDTH) for number in range(4)}
    matrices = [f"self_attn.{each}" for each in "qkvo"] + [f"mlp.{each}" for each in ("gate", "up", "down")]
    norms = ("layers.0.input_layernorm", "layers.0.post_attention_layernorm", "norm")
    return {
        **{f"{name}.weight": (VOCABULARY, WIDTH) for name in ("model.embed_tokens", "lm_head")},
        **{f"model.layers.0.{name}_proj.weight": (WIDTH, WIDTH) for name in matrices},
        **{f"model.{name}.weight": (WIDTH,) for name in norms},
    }


def steps(model, seed):
    """Yield the weights of step 1, 2 and so on. A step draws 0.5% of each matrix anew, in place."""
    import torch

    chance = torch.Generator().manual_seed(seed)
    weights = {name: torch.ones(shape, dtype=torch.bfloat16) for name, shape in sorted(shapes(model).items())}
    for share in itertools.chain([1], itertools.repeat(0.005)):
        for matrix in (each for each in weights.values() if each.ndim == 2):
            chosen = torch.rand(matrix.shape, generator=chance) < share
            matrix[chosen] = (torch.randint(-100, 101, (int(chosen.sum()),), generator=chance) / 512).bfloat16()
        yield weights


def digest(weights):
    import torch
    import xxhash

    return xxhash.xxh3_64_hexdigest(b"".join(each.view(torch.uint8).numpy().tobytes() for each in weights.values()))


def write_tokenizer(folder):
    """Write one with a token for each byte. It has no end token, so every answer has its full length."""
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers

    tokenizer = Tokenizer(models.BPE(dict(zip(sorted(pre_tokenizers.ByteLevel.alphabet()), itertools.count())), []))
    tokenizer.pre_tokenizer, tokenizer.decoder = pre_tokenizers.ByteLevel(add_prefix_space=False), decoders.ByteLevel()
    tokenizer.save(str(folder / "tokenizer.json"))
    (folder / "tokenizer_config.json").write_text('{"tokenizer_class": "PreTrainedTokenizerFast"}')


def train(given, stopping=(), **group):
    import torch
    import torch.distributed as dist

    from patchswarm import Publisher, Shard, UnknownStreamError

    def highest(number):
        dist.all_reduce(value := torch.tensor(number), dist.ReduceOp.MAX)
        return int(value)

    torch.set_num_threads(1)
    dist.init_process_group("gloo", timeout=timedelta(minutes=10), **group)
    rank, base = dist.get_rank(), Path(tempfile.mkdtemp())
    (base / "config.json").write_text(json.dumps(LLAMA if given.model == "llama" else {}))
    if given.model == "llama":
        write_tokenizer(base)
    publisher = Publisher(os.environ["PATCHSWARM_STREAM"], side_files=base)
    try:
        latest = publisher.client.status(publisher.stream).head
    except UnknownStreamError:
        latest = None
    done = highest(latest.version if latest else 0)
    numbered = enumerate(steps(given.model, given.seed), 1)
    for step, weights in itertools.islice(numbered, done, given.steps and done + given.steps):
        shards = {}
        for name, whole in weights.items():
            parts = whole.chunk(dist.get_world_size())
            shards[name] = Shard(parts[rank], tuple(whole.shape), (rank * len(parts[0]), 0)[: whole.ndim])
        version = publisher.publish_model(shards, label=f"step {step}")
        if rank == 0:
            line = {"version": version, "step": step, "seed": given.seed, "digest": digest(weights)}
            print(json.dumps(line), flush=True)
        time.sleep(given.pause)
        if highest(len(stopping)):
            # A Job does not replace a pod that exits with 0.
            raise SystemExit(128 + signal.SIGTERM)
    dist.destroy_process_group()


def train_on_ray(given):
    """Run one actor on each Ray node, with rank 0 on the node at the address `given.ray`."""
    import ray

    @ray.remote(num_cpus=0)
    class Rank:
        def free_port(self):
            with socket.create_server(("", 0)) as server:
                return server.getsockname()[1]

        def train(self, **group):
            train(given, **group)

    ray.init()
    nodes = sorted((node["NodeManagerAddress"] for node in ray.nodes() if node["Alive"]), key=given.ray.__ne__)
    ranks = [Rank.options(resources={f"node:{node}": 0.01}).remote() for node in nodes]
    group = {"init_method": f"tcp://{nodes[0]}:{ray.get(ranks[0].free_port.remote())}", "world_size": len(ranks)}
    ray.get([each.train.remote(rank=rank, **group) for rank, each in enumerate(ranks)])


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--model", choices=("matrices", "llama"), default="matrices", help="for the stand-in, or vLLM")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--pause", type=float, default=3, help="seconds between steps")
    parser.add_argument("--steps", type=int, help="how many to make; by default it runs until it is stopped")
    parser.add_argument("--ray", metavar="ADDRESS")
    given, stopping = parser.parse_args(), []
    if given.ray:
        train_on_ray(given)
    else:
        signal.signal(signal.SIGTERM, lambda *_: stopping.append(True))  # so that every version gets its line
        train(given, stopping)


if __name__ == "__main__":
    main()
