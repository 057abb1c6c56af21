"""Unknown rollout flags of slime and miles. The tests of TRL, SkyRL and OpenRLHF cover their settings."""

import os
import sys
from argparse import Namespace
from types import SimpleNamespace

import pytest

from patchswarm.daemon.errors import BadInputError
from patchswarm.daemon.integrations import known_settings, miles, slime, slime_settings
from patchswarm.daemon.integrations.known_settings import flags_of

ARGUMENTS = """
def add(parser):
    parser.add_argument("--rollout-num-gpus", type=int, default=None)
    parser.add_argument("--use-rollout-hidden-states", action="store_true")
    parser.add_argument("--no-rollout-drafts", action="store_false", dest="drafts")
    parser.add_argument("--rollout-beams", type=int, default="1")
    parser.add_argument("--rollout-limit", type=int)
    parser.add_argument("--rollout-folder", default=os.getcwd())
    parser.add_argument("--new-loss", action="store_true")

def validate(args):
    args.rollout_limit = args.rollout_limit or 5
"""
DEFAULTS = {"use_rollout_hidden_states": False, "drafts": True, "rollout_beams": 1, "rollout_limit": 5}
ALLOWED = DEFAULTS | {"rollout_num_gpus": 8, "rollout_folder": "/a", "new_loss": True, "my_rollout_flag": 1}
FLEET = {"rollout_external_engine_addrs": ["127.0.0.1:1"]}


@pytest.fixture(autouse=True)
def _forget():
    before = set(sys.modules)
    known_settings._flags.cache_clear()
    yield
    known_settings._flags.cache_clear()
    for name in set(sys.modules) - before:
        if name.partition(".")[0] in {"slime", "miles"}:
            del sys.modules[name]


@pytest.fixture(params=["slime", "miles"])
def later(request, tmp_path, monkeypatch):
    """A later release of a framework, and its first hook."""
    (folder := tmp_path / request.param / "utils").mkdir(parents=True)
    (folder / "arguments.py").write_text(ARGUMENTS)
    monkeypatch.syspath_prepend(tmp_path)
    return request.param, slime.publish_from_shards if request.param == "slime" else miles.data_source


@pytest.mark.parametrize(
    ("given", "text"),
    [
        (
            {"use_rollout_hidden_states": True},
            "--use-rollout-hidden-states=True; set --use-rollout-hidden-states=False",
        ),
        ({"drafts": False}, "--no-rollout-drafts=False"),
        ({"rollout_beams": 2}, "--rollout-beams=2"),
    ],
)
def test_an_unknown_rollout_flag_is_refused_unless_it_has_its_default_or_the_engines_are_the_frameworks(
    later, given, text
):
    framework, hook = later
    slime_settings.check_known(framework, Namespace(**FLEET, **ALLOWED))
    slime_settings.check_known(framework, Namespace(**ALLOWED | given))
    with pytest.raises(BadInputError, match=f"would ignore {text}"):
        hook(Namespace(**FLEET, **ALLOWED | given))


@pytest.mark.parametrize("framework", ["slime", "miles"])
def test_every_rollout_flag_of_a_tested_commit_is_known(framework, monkeypatch):
    if not (checkout := os.environ.get(f"PATCHSWARM_{framework.upper()}")):
        pytest.skip(f"name a checkout in PATCHSWARM_{framework.upper()}")
    monkeypatch.syspath_prepend(checkout)
    flags = {each.name for each in flags_of(f"{framework}.utils.arguments", None, slime_settings.ROLLOUT_FLAGS)}
    assert "--rollout-top-p" in flags
    assert flags <= set(slime_settings.KNOWN.split())


def test_sglang_flags_that_do_not_travel_are_named(monkeypatch, caplog, tmp_path):
    def add_cli_args(parser):
        for name in ("model-path", "later-sampler", "later-drafts", "mem-fraction-static"):
            parser.add_argument(f"--{name}", default="a")

    module = SimpleNamespace(ServerArgs=SimpleNamespace(add_cli_args=add_cli_args))
    monkeypatch.setitem(sys.modules, "sglang.srt.server_args", module)
    monkeypatch.setenv("PATCHSWARM_STREAM", "policy")
    monkeypatch.setenv("PATCHSWARM_SOCKET", str(tmp_path / "none"))
    slime._publisher(
        Namespace(**FLEET, sglang_later_sampler="b", sglang_later_drafts="a", sglang_mem_fraction_static=1)
    )
    assert caplog.text.rstrip().endswith("give them to sglang on each host: later_sampler")
