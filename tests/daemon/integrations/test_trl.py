"""The callback inside TRL's real GRPOTrainer, on a tiny model."""

import json
import re
from pathlib import Path
from types import SimpleNamespace

import pytest
from support.daemons.trainer_head import tensors_of
from support.trainers.hf_models import load, save_base, save_bf16

from patchswarm.daemon.errors import BadInputError
from patchswarm.integrations.trl import PatchswarmCallback

pytestmark = pytest.mark.filterwarnings("ignore")  # the frameworks' own


@pytest.fixture
def base(tmp_path):
    return save_base(tmp_path / "base")


def reward(completion_ids, **_):
    return [float(sum(ids)) for ids in completion_ids]


@pytest.fixture
def grpo(base, tmp_path, monkeypatch):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_DISABLE_TELEMETRY", True)
    trl, datasets = pytest.importorskip("trl"), pytest.importorskip("datasets")

    def grpo(callback, steps, **options):
        config = trl.GRPOConfig(
            output_dir=str(tmp_path / "out"),
            use_cpu=True,
            bf16=False,
            max_steps=steps,
            save_steps=1,
            learning_rate=1e-3,
            per_device_train_batch_size=2,
            num_generations=2,
            max_completion_length=3,
            report_to="none",
        )
        prompts = datasets.Dataset.from_dict({"prompt": ["w1 w2"] * 8})
        return trl.GRPOTrainer(str(base), reward, config, prompts, callbacks=[callback], **options)

    return grpo


@pytest.mark.extended
@pytest.mark.parametrize("blocking", [True, False])
@pytest.mark.parametrize("every_steps", [None, 1])
def test_the_start_and_each_step_are_published_in_bf16(head, grpo, base, tmp_path, every_steps, blocking):
    callback = PatchswarmCallback(every_steps=every_steps, dtype="auto", blocking=blocking)
    trainer = grpo(callback, 2)
    trainer.train()
    assert head.labels() == ["step 0", "step 1", "step 2"]
    assert callback.version == 3
    assert tensors_of(head.path(1)) == tensors_of(base)
    assert tensors_of(head.path()) == tensors_of(save_bf16(trainer.model, tmp_path / "truth")) != tensors_of(base)
    assert head.files() == sorted(path.name for path in base.iterdir())
    assert json.loads((head.path() / "config.json").read_text())["dtype"] == "bfloat16"


@pytest.mark.extended
@pytest.mark.parametrize("every_steps", [None, 3])
def test_a_resumed_run_first_publishes_the_step_it_resumes_from(head, grpo, tmp_path, every_steps):
    grpo(PatchswarmCallback(every_steps=3, dtype="auto"), 3).train()
    resumed = tmp_path / "out" / "checkpoint-1"
    grpo(PatchswarmCallback(every_steps=every_steps, dtype="auto", label="again {step}"), 2).train(str(resumed))
    assert head.labels()[:3] == ["step 0", "step 3", "again 1"]
    assert tensors_of(head.path(3)) == tensors_of(save_bf16(load(resumed), tmp_path / "truth"))


@pytest.mark.extended
@pytest.mark.parametrize("every_steps", [None, 1])
def test_a_lora_run_publishes_its_adapter(head, grpo, tmp_path, every_steps):
    lora = pytest.importorskip("peft").LoraConfig(r=2, task_type="CAUSAL_LM")
    trainer = grpo(PatchswarmCallback(every_steps=every_steps, dtype="auto"), 1, peft_config=lora)
    trainer.train()
    truth = tensors_of(save_bf16(trainer.model, tmp_path / "truth"))
    assert tensors_of(head.path(2)) == truth != tensors_of(head.path(1))


@pytest.mark.extended
@pytest.mark.parametrize("every_steps", [None, 1])
def test_each_version_has_the_format_of_the_served_checkpoint(head, grpo, base, tmp_path, every_steps):
    quantized = pytest.importorskip("workloads.quantized_checkpoints")
    served = quantized.write_quantized(base, tmp_path / "served", "fp8")
    grpo(PatchswarmCallback(every_steps=every_steps, quantize_like=served, fp8_power_of_two=True), 1).train()
    scales = [each for name, each in quantized.read_tensors(head.path()).items() if "scale" in name]
    assert {mantissa for each in scales for mantissa in each.frexp().mantissa.flatten().tolist()} == {0.5}
    first, last, wanted = map(tensors_of, (head.path(1), head.path(2), served))
    assert {name: each[:2] for name, each in last.items()} == {name: each[:2] for name, each in wanted.items()}
    assert first != last


@pytest.mark.extended
def test_saved_masters_are_warned_of(head, grpo):
    callback = PatchswarmCallback()
    grpo(callback, 1).train()
    assert "FP32 master weights" in callback.publisher.last.warnings[0]


@pytest.mark.extended
def test_the_documented_recipe_builds_a_trainer(grpo, base):
    page = (Path(__file__).parents[3] / "docs" / "frameworks" / "trl.md").read_text()
    names, plain = {}, grpo(PatchswarmCallback("qwen"), 1)
    exec(re.search(r"```python\n(from trl.*?)```", page, re.DOTALL)[1], names)
    trainer = names["make_trainer"](
        str(base), reward, plain.train_dataset, output_dir=plain.args.output_dir, use_cpu=True, bf16=False
    )
    assert (trainer.publisher.stream, trainer.use_vllm) == ("policy", True)


@pytest.mark.extended
def test_any_trainer_gives_the_metrics_to_its_reporters_at_its_logging_steps(head, base, tmp_path, monkeypatch):
    transformers, seen = pytest.importorskip("transformers"), []

    class Reporter(transformers.TrainerCallback):
        def on_log(self, *_, logs, **__):
            seen.append(dict(logs))

    monkeypatch.setitem(transformers.integrations.INTEGRATION_TO_CALLBACK, "tensorboard", Reporter)
    options = {"max_steps": 4, "logging_steps": 2, "use_cpu": True, "report_to": "tensorboard", "save_strategy": "no"}
    trainer = transformers.Trainer(
        load(base),
        transformers.TrainingArguments(str(tmp_path / "out"), **options),
        train_dataset=[{"input_ids": [1, 2], "labels": [1, 2]}],
        callbacks=[PatchswarmCallback(every_steps=1, dtype="auto")],
    )
    trainer.train()
    for logs in (seen, trainer.state.log_history):
        assert [each.get("patchswarm/version") for each in logs] == [3, 5, None]
        assert logs[1]["patchswarm/blocked_seconds"] > 0


def begin(callback, model, *, first=True):
    callback.on_train_begin(None, SimpleNamespace(global_step=0, is_world_process_zero=first), None, model=model)


def test_a_trainer_whose_logs_cannot_be_reached_is_told(head, base, caplog):
    state = SimpleNamespace(global_step=0, is_world_process_zero=True)
    PatchswarmCallback(every_steps=1).on_train_begin(None, state, SimpleNamespace(), model=load(base))
    assert "the logs get no patchswarm/ metrics" in caplog.text
    assert head.labels() == ["step 0"]


def test_a_run_may_replace_a_streams_model_only_on_request(head, base):
    begin(PatchswarmCallback(every_steps=1, dtype="auto"), load(base))
    with pytest.raises(BadInputError, match="layout_change=True"):
        begin(PatchswarmCallback(every_steps=1, dtype="auto", fp8_block=16), load(base))
    begin(PatchswarmCallback(every_steps=1, dtype="auto", fp8_block=16, layout_change=True), load(base))
    assert {dtype for dtype, _, _ in tensors_of(head.path()).values()} == {"BF16", "F8_E4M3", "F32"}


def test_replicas_outside_torch_distributed_do_not_publish(head, base):
    begin(PatchswarmCallback(every_steps=1), load(base), first=False)
    assert head.labels() == []


def test_zero_3_publishes_saved_checkpoints_only(head, base):
    model = load(base)
    model.lm_head.weight.ds_id = 0  # DeepSpeed's mark of a partitioned parameter
    with pytest.raises(BadInputError, match=r"ZeRO-3.*leave every_steps out"):
        begin(PatchswarmCallback(every_steps=1), model)
    begin(PatchswarmCallback(), model)
    assert tensors_of(head.path()) == tensors_of(base)


@pytest.mark.parametrize("options", [{"every_steps": 0}, {"fp8_block": 128}, {"label": "{epoch}"}])
def test_bad_arguments_are_refused_before_training(options):
    with pytest.raises(BadInputError, match=next(iter(options))):
        PatchswarmCallback("qwen", **options)


def test_only_events_are_ignored():
    assert PatchswarmCallback("qwen").on_a_future_event(None, None, "control") == "control"
    assert not hasattr(PatchswarmCallback("qwen"), "save_state")
