"""Tiny transformers models and a tokenizer, built without the network."""

import pytest

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")
tokenizers = pytest.importorskip("tokenizers")

WORDS = ["<pad>", "<eos>", "<unk>", *(f"w{number}" for number in range(61))]
SIZES = {
    "vocab_size": len(WORDS),
    "hidden_size": 32,
    "intermediate_size": 64,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "pad_token_id": 0,
    "bos_token_id": None,
    "eos_token_id": 1,
}
KINDS = {
    "llama": {"tie_word_embeddings": True},
    "qwen3_moe": {"num_experts": 3, "num_experts_per_tok": 2, "moe_intermediate_size": 16, "head_dim": 16},
    "mixtral": {"num_local_experts": 3},
}


def tokenizer():
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({word: n for n, word in enumerate(WORDS)}, "<unk>"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    return transformers.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="<pad>", eos_token="<eos>")


def save_base(folder, kind="llama", **sizes):
    """Write a BF16 checkpoint with a tokenizer, and return its folder."""
    torch.manual_seed(0)
    config = transformers.AutoConfig.for_model(kind, **(SIZES | KINDS[kind] | sizes))
    transformers.AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16).save_pretrained(folder)
    tokenizer().save_pretrained(folder)
    return folder


def edit_weights(folder, change):
    """Add to a checkpoint the tensors that `change` makes of its own."""
    from safetensors.torch import load_file, save_file

    tensors = {name: each.clone() for name, each in load_file(folder / "model.safetensors").items()}
    save_file(tensors | change(tensors), folder / "model.safetensors", {"format": "pt"})


def load(folder, **options):
    """Load a checkpoint as FP32 master weights."""
    return transformers.AutoModelForCausalLM.from_pretrained(folder, **({"dtype": torch.float32} | options))


def step(model, size=1e-3):
    """Move every trainable weight a little, as an optimizer does."""
    with torch.no_grad():
        for parameter in model.parameters():
            if parameter.requires_grad:
                parameter.add_(torch.randn_like(parameter).sign() * size)
    return model


def save_bf16(model, folder):
    """Cast the model in place and save it: the reference for what is published."""
    model.to(torch.bfloat16).save_pretrained(folder)
    return folder
