"""Which differences between two versions' small files need a new engine."""

import json

import pytest

from patchswarm.daemon.gateway.update.startup_files import StartupFiles
from patchswarm.daemon.gateway.version_policy import is_read_at_start

CONFIG = {"rms_norm_eps": 1e-5, "vocab_size": 3, "eos_token_id": 2, "transformers_version": "4.40"}
CONFIG |= {"torch_dtype": "bfloat16", "use_cache": True, "step": 1, "vision_config": {"patch_size": 14}}
MODEL = {"vocab": {"a": 0, "b": 1, "ab": 2}, "merges": ["a b"]}
FILES = {
    "config.json": CONFIG,
    "generation_config.json": {"eos_token_id": 2, "top_p": 0.9},
    "tokenizer.json": {"model": MODEL, "padding": None},
    "tokenizer_config.json": {"eos_token": "ab", "chat_template": "{{ a }}"},
    "merges.txt": "a b",
    "modeling.py": "one",
}


def write(folder, files):
    folder.mkdir()
    for name, content in files.items():
        if content is not None:
            (folder / name).write_text(content if isinstance(content, str) else json.dumps(content))
    return folder


def change(tmp_path, files):
    return StartupFiles(write(tmp_path / "old", FILES)).change_in(write(tmp_path / "new", FILES | files))


@pytest.mark.parametrize(
    ("files", "named"),
    [
        ({"config.json": CONFIG | {"rms_norm_eps": 1e-6}}, "rms_norm_eps"),
        ({"config.json": CONFIG | {"vision_config": {"patch_size": 16}}}, "vision_config.patch_size"),
        ({"config.json": CONFIG | {"torch_dtype": None, "dtype": "float16"}}, "dtype in config.json"),
        ({"config.json": CONFIG | {"rope_scaling": {"rope_type": "yarn", "factor": 4.0}}}, "RoPE scaling"),
        ({"config.json": CONFIG | {"vocab_size": 4}}, "vocab_size in config.json"),
        ({"config.json": CONFIG | {"quantization_config": {"quant_method": "fp8"}}}, "the quantization"),
        ({"generation_config.json": {"eos_token_id": [1, 2], "top_p": 0.9}}, "eos_token_id in generation_config"),
        ({"generation_config.json": {"eos_token_id": 2}}, "top_p"),
        ({"generation_config.json": {"top_p": 0.9, "top_k": 20}}, "top_k"),
        ({"tokenizer.json": {"model": MODEL | {"vocab": {"b": 0, "a": 1, "ab": 2}}}}, "the vocabulary"),
        ({"tokenizer.json": {"model": MODEL, "added_tokens": [{"id": 3, "content": "<t>"}]}}, "the added tokens"),
        ({"tokenizer.json": "{"}, "tokenizer.json"),
        ({"tokenizer_config.json": {"eos_token": "b"}}, "eos_token in tokenizer_config.json"),
        ({"chat_template.jinja": "{{ b }}"}, "the chat template"),
        ({"modeling.py": "two"}, "modeling.py"),
        ({"tokenizer.model": "new"}, "tokenizer.model"),
    ],
)
def test_a_change_of_meaning_is_named(tmp_path, files, named):
    assert all(map(is_read_at_start, files))
    assert named in change(tmp_path, files)


@pytest.mark.parametrize(
    "files",
    [
        {"config.json": CONFIG | {"transformers_version": "5.0", "eos_token_id": [2], "hidden_size": 8, "step": 7}},
        {"config.json": CONFIG | {"use_cache": False, "rope_parameters": {"rope_type": "default"}}},
        {"generation_config.json": {"eos_token_id": [2], "top_p": 0.9, "temperature": 1.0, "pad_token_id": 2}},
        {"tokenizer.json": {"model": MODEL | {"merges": [["a", "b"]]}, "padding": {"direction": "Left"}}},
        {"tokenizer_config.json": {"eos_token": {"content": "ab"}}, "chat_template.jinja": "{{ a }}"},
        {"merges.txt": "#version: 0.2\na b", "README.md": "new", "trainer_state.json": {"step": 7}},
        dict.fromkeys(FILES),
    ],
)
def test_saving_again_or_leaving_files_out_changes_nothing(tmp_path, files):
    assert change(tmp_path, files) == ""


def test_a_setup_has_one_digest_whatever_the_engine_had_before(tmp_path):
    new = FILES | {"config.json": CONFIG | {"rms_norm_eps": 1e-6}}
    started = StartupFiles(write(tmp_path / "new", new))
    saved_again = write(tmp_path / "later", new | {"config.json": new["config.json"] | {"step": 9}})
    engines = [StartupFiles(write(tmp_path / each, FILES | {"modeling.py": each})) for each in ("one", "two")]
    assert [each.compare(saved_again)[1] for each in engines] == [started.setup] * 2
    assert len({each.setup for each in (started, *engines)}) == 3
    assert engines[0].compare(tmp_path / "one") == ("", engines[0].setup)
