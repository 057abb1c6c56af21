"""OpenRLHF's strategies: save_model(model, tokenizer, output_dir, **kwargs), on all ranks; one is the first."""

import contextlib
import importlib
import pickle
import sys
from types import SimpleNamespace
from unittest import mock

import pytest
from support.checkpoints import files_of, model, write
from support.daemons.trainer_head import tensors_of

from patchswarm.daemon.errors import BadInputError
from patchswarm.daemon.integrations import known_settings
from patchswarm.daemon.integrations.openrlhf import PublishingSetup, publish_saves, publish_updates, train_on_fleet
from patchswarm.daemon.ipc.errors import BadSourceError
from patchswarm.daemon.trainer.publisher import Publisher


class Strategy:
    """As DeepspeedStrategy and FSDP's: the parts that a save touches."""

    def __init__(self, rank=0):
        self.rank = rank
        self.saved = []

    def is_rank_0(self):
        return self.rank == 0

    def save_model(self, model, tokenizer, output_dir, **kwargs):
        self.saved.append((tokenizer, kwargs))
        if self.is_rank_0():
            write(output_dir, model)


def test_every_save_is_published(head, tmp_path):
    strategy = publish_saves(Strategy())
    for step in (10, 20):
        folder = tmp_path / f"global_step{step}_hf"
        strategy.save_model(model(seed=step, layers=1, width=16), "tokenizer", folder, safe_serialization=True)
        assert files_of(head.path()) == files_of(folder)
    assert head.labels() == ["global_step10_hf", "global_step20_hf"]
    assert strategy.saved == [("tokenizer", {"safe_serialization": True})] * 2
    assert strategy.patchswarm_version == 2


def test_a_save_is_logged_without_the_other_ranks_or_the_trainers_internals(head, tmp_path, monkeypatch):
    class Trainer:
        def ppo_train(self):
            return {"own": 1}

    monkeypatch.setitem(sys.modules, "openrlhf.trainer.ray.ppo_actor", SimpleNamespace(ActorPPOTrainer=Trainer))
    publish_saves(Strategy()).save_model(model(layers=1, width=16), None, tmp_path / "x")
    monkeypatch.delattr("patchswarm.daemon.trainer.collective.from_all_ranks")
    assert Trainer().ppo_train().items() >= {("own", 1), ("patchswarm/version", 1)}


def test_other_ranks_save_and_do_not_publish(head, tmp_path):
    strategy = publish_saves(Strategy(rank=1), "qwen")
    strategy.save_model({}, None, str(tmp_path / "x"))
    assert strategy.saved == [(None, {})]
    assert head.labels() == []


def test_wrapping_twice_publishes_once(head, tmp_path):
    publisher = Publisher("qwen", client=head.client)
    strategy = publish_saves(publish_saves(Strategy(), publisher), publisher)
    strategy.save_model(model(layers=1, width=16), None, tmp_path / "x")
    assert head.labels() == ["x"]


def test_a_strategy_can_be_sent_to_another_process(head, tmp_path):
    strategy = pickle.loads(pickle.dumps(publish_saves(Strategy(), "qwen")))  # as Ray sends it to its actors
    strategy.save_model(model(layers=1, width=16), None, tmp_path / "x")
    assert head.labels() == ["x"]
    assert strategy.saved


def test_a_publish_that_fails_stops_the_save(head, tmp_path):
    head.failure = BadSourceError("no")
    with pytest.raises(BadSourceError):
        publish_saves(Strategy()).save_model(model(layers=1, width=16), None, tmp_path / "x")


@pytest.mark.extended
@pytest.mark.parametrize("zero_stage", [2, 3, None])
def test_updates_and_saves_have_the_format_of_the_served_checkpoint(head, tmp_path, monkeypatch, zero_stage):
    models, quantized = (
        pytest.importorskip("support.trainers.hf_models"),
        pytest.importorskip("workloads.quantized_checkpoints"),
    )
    base = models.save_base(tmp_path / "base")
    served = quantized.write_quantized(base, tmp_path / "served", "fp8")
    settings = SimpleNamespace(ds=SimpleNamespace(zero_stage=zero_stage, tensor_parallel_size=1))
    strategy = SimpleNamespace(
        args=settings, setup_distributed=None, save_model=lambda *_: None, is_rank_0=lambda: True
    )
    if zero_stage is None:
        publish_saves(strategy, quantize_like=served, fp8_power_of_two=True).save_model({}, None, base)
    else:
        zero = SimpleNamespace(GatheredParameters=contextlib.nullcontext)
        monkeypatch.setitem(sys.modules, "deepspeed", SimpleNamespace(zero=zero))
        monkeypatch.setattr(PublishingSetup, "_announce", lambda *_: None)
        actor = SimpleNamespace(model=SimpleNamespace(module=models.load(base)))
        setup = PublishingSetup(strategy, Publisher("qwen", client=head.client), "auto", served, fp8_power_of_two=True)
        setup._update(SimpleNamespace(strategy=strategy, actor=actor, vllm_engines=[]))
    held, wanted = ({name: each[:2] for name, each in tensors_of(path).items()} for path in (head.path(), served))
    assert held == wanted
    scales = [each for name, each in quantized.read_tensors(head.path()).items() if "scale" in name]
    assert {mantissa for each in scales for mantissa in each.frexp().mantissa.flatten().tolist()} == {0.5}


SCRIPT = """
import argparse, types
from openrlhf.utils import get_strategy
parser = argparse.ArgumentParser()
parser.add_argument("--vllm.enforce_eager", action="store_true", default=False)
parser.add_argument("--rollout.top_k", type=int, default=-1)
given, space = vars(parser.parse_args()), types.SimpleNamespace
get_strategy(space(
    data=space(max_images_per_prompt=0, max_len=8), ds=space(lora=space(rank=0)), algo=space(advantage=None),
    vllm=space(num_engines=1, enforce_eager=given["vllm.enforce_eager"]), rollout=space(top_k=given["rollout.top_k"]),
))
"""
ACTOR = "class ActorPPOTrainer:\n    broadcast_to_vllm = _init_vllm_sync_group = ppo_train = None\n"


@pytest.fixture
def later(tmp_path, monkeypatch):
    """The trainer class of a later OpenRLHF, which has --rollout.top_k."""
    files = {"cli/train_ppo_ray.py": SCRIPT, "trainer/ray/ppo_actor.py": ACTOR}
    files["trainer/ray/__init__.py"] = "create_vllm_engines = None"
    files["utils.py"] = "import types\nget_strategy = lambda _: types.SimpleNamespace(setup_distributed=None)"
    for name, text in files.items():
        (path := tmp_path / "openrlhf" / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("openrlhf.trainer.ray.ppo_actor").ActorPPOTrainer
    known_settings._flags.cache_clear()
    for name in [name for name in sys.modules if name.partition(".")[0] == "openrlhf"]:
        del sys.modules[name]


def test_an_unknown_rollout_flag_is_refused_unless_it_has_its_default(head, later, monkeypatch):
    monkeypatch.setattr(sys, "argv", ["train.py", "--vllm.enforce_eager"])
    train_on_fleet("127.0.0.1:1")
    sys.argv += ["--rollout.top_k", "5"]
    with pytest.raises(BadInputError, match=r"would ignore --rollout\.top_k=5; set --rollout\.top_k=-1"):
        train_on_fleet("127.0.0.1:1")


@pytest.mark.parametrize(("settings", "limit"), [(None, 0), (False, 0), (True, 0), ({"max_logprobs": 8}, 8)])
def test_only_max_logprobs_opts_in_to_top_logprobs(head, later, monkeypatch, tmp_path, settings, limit):
    creation = "from openrlhf.trainer import ray\nray.create_vllm_engines(1, agent_func_path=None, remote_rm_url=None)"
    (tmp_path / "openrlhf/cli/train_ppo_ray.py").write_text(SCRIPT + creation)
    monkeypatch.setattr(sys, "argv", ["train.py"])
    monkeypatch.setitem(sys.modules, "ray", ray := mock.Mock())
    train_on_fleet("127.0.0.1:1", engine_settings=settings)
    assert ray.remote().options().remote.call_args.args[3] == limit


def test_a_broadcast_that_is_missing_or_overridden_is_refused_before_training(head, later):
    setup = publish_updates(SimpleNamespace(setup_distributed=lambda: None)).setup_distributed
    setup()
    type("Plain", (later,), {})()
    with pytest.raises(BadInputError, match=r"Mine\.broadcast_to_vllm overrides"):
        type("Mine", (later,), {"broadcast_to_vllm": lambda _: None, "__module__": "openrlhf.later"})()
    del later.broadcast_to_vllm
    for start in (setup, lambda: train_on_fleet("127.0.0.1:1")):
        with pytest.raises(BadInputError, match=r"OpenRLHF has no ActorPPOTrainer\.broadcast_to_vllm"):
            start()


def test_a_critic_save_does_not_replace_the_policy(head, tmp_path):
    class Policy(dict):
        def modules(self):
            return [self]

    class CriticModel(Policy):
        pass

    strategy = publish_saves(Strategy())
    strategy.save_model(Policy(model(layers=1, width=16)), None, tmp_path / "actor_critic")
    strategy.save_model(CriticModel(model(seed=2, layers=1, width=16)), None, tmp_path / "actor_critic_critic")
    assert head.labels() == ["actor_critic"]
    assert len(strategy.saved) == 2
