"""Declared engine settings are validated, signed with every kind of publish, and reach the hosts."""

import asyncio
import json
from pathlib import Path
from types import SimpleNamespace

import msgspec
import numpy as np
import pytest
from click.testing import CliRunner
from daemon.single import head_of, member_of
from safetensors.numpy import save_file
from support.timing import PATIENCE_S

from daemon.route import reported
from patchswarm import BarrierTimeoutError, Client, Declaration, EngineSettings, Publisher
from patchswarm.daemon.cli.app import main
from patchswarm.daemon.errors import BadInputError
from patchswarm.daemon.integrations.host_settings import VARIABLE, declare, is_declared
from patchswarm.daemon.ipc.engine_settings import SETTINGS
from patchswarm.daemon.ipc.schemas import HoldRequest
from patchswarm.daemon.trainer.publisher import declarer_of

TENSORS = {"w": np.arange(64, dtype=np.float32)}


def offline(**options):
    return Publisher("s", client=Client("/none"), **options)


def test_the_type_the_table_and_the_manual_list_the_same_settings():
    page = (Path(__file__).parents[3] / "docs/reference/engine-settings.md").read_text()
    assert tuple(SETTINGS) == EngineSettings.__struct_fields__
    for name, row in SETTINGS.items():
        line = next(each for each in page.splitlines() if each.startswith("| `") and f"`{name}`" in each)
        assert all(f"`{each.name}`" in line for each in (row.vllm, row.sglang) if each)


@pytest.mark.parametrize("value", ["/etc/model", ["auto"], {"a": 1}, -2, 2**63])
def test_a_trainer_refuses_and_a_host_reports_what_is_not_in_the_list(value):
    for name in (*SETTINGS, "trust_remote_code"):
        with pytest.raises(BadInputError, match=name):
            EngineSettings.of({name: value})
        text = json.dumps({"binding": True, "settings": {name: value}})
        assert Declaration.decode(text) == Declaration(binding=True, unknown=(name,))


async def test_every_publish_carries_the_declaration_and_one_without_any_keeps_it(root, tmp_path, caplog):
    save_file(TENSORS, tmp_path / "model.safetensors")

    def train(head, host):
        def arrived(version):
            return Declaration.decode(host.wait("s", version, PATIENCE_S).engine_settings)

        publisher = Publisher("s", client=head)
        ways = [(publisher.publish, TENSORS), (publisher.publish, tmp_path), (publisher.publish_async, TENSORS)]
        for number, (publish, source) in enumerate(ways, 1):
            publisher.declare({"max_model_len": number})
            assert not is_declared(publisher)
            publish(source)
            assert arrived(publisher.flush()) == Declaration(EngineSettings(max_model_len=number), binding=True)
            assert is_declared(publisher)
        assert arrived(head.rollback("s", 2).version) == declarer_of(publisher).declaration
        assert arrived(Publisher("s", client=head).publish(TENSORS)) == declarer_of(publisher).declaration
        assert "keep the engine settings {'max_model_len': 3}" in caplog.text
        line = ["publish", str(tmp_path), "--stream", "s", "--socket", str(head.socket), "--engine-settings"]
        assert CliRunner().invoke(main, [*line, "dtype=int3"]).exit_code == BadInputError.exit
        for version, text, given in [
            (6, "dtype=half,fp32-head=true", {"dtype": "float16", "fp32_head": True}),
            (7, "none", {}),
        ]:
            assert CliRunner().invoke(main, [*line, text]).exit_code == 0
            assert arrived(version).settings.given() == given
        assert len({each.content for each in host.versions("s") if each.version in {2, 6, 7}}) == 1

    async with head_of(root, min_interval_s=0.0) as head, member_of(head, root) as host:
        await asyncio.to_thread(train, Client(head.config.local.socket), Client(host.config.local.socket))


@pytest.mark.parametrize(
    ("choice", "variable", "given", "binding"),
    [
        (None, "", {"dtype": "float16"}, False),
        (True, "0", {"dtype": "float16"}, True),
        (None, "1", {"dtype": "float16"}, True),
        (None, "dtype=none,max_logprobs=50", {"max_logprobs": 50}, True),
        ({"dtype": "bf16"}, "", {"dtype": "bfloat16"}, True),
        (False, "1", {}, False),
    ],
)
def test_a_hook_binds_only_if_the_user_opts_in(monkeypatch, choice, variable, given, binding):
    monkeypatch.setenv(VARIABLE, variable)
    declare(publisher := offline(), choice, {"dtype": "torch.float16", "max_model_len": 0, "model_impl": "auto"})
    assert declarer_of(publisher).declaration == Declaration(EngineSettings(**given), binding)


def test_a_hook_translates_engine_options_and_names_those_that_cannot_travel(caplog):
    overrides = {"head_dtype": "float32", "rope_scaling": {"type": "yarn", "factor": 4, "beta_fast": 8}}
    options = {"hf_overrides": overrides, "kv-cache-dtype": "fp8", "generation_config": "/a", "trust_remote_code": True}
    publisher = offline(engine_settings={"dtype": "float32"})
    declare(publisher, None, {"dtype": "half"}, engine_kwargs=options | {"tensor_parallel_size": 8})
    expected = EngineSettings(dtype="float32", fp32_head=True, kv_cache_dtype="fp8_e4m3")
    assert declarer_of(publisher).declaration == Declaration(expected, binding=True)
    assert caplog.messages[0].endswith("host: hf_overrides.rope_parameters, trust_remote_code, --generation-config /a")
    del overrides["rope_scaling"]["beta_fast"]
    declare(publisher, None, {}, engine_kwargs=options)
    assert declarer_of(publisher).declaration.settings.given().items() >= {("rope_type", "yarn"), ("rope_factor", 4)}


def listed(**fields):
    return msgspec.structs.replace(reported.host(1), **fields)


def test_a_trainer_hears_of_a_refused_host_while_a_barrier_waits_for_it(caplog):
    opened = SimpleNamespace(stragglers=[])

    def wait_fleet(*_, **__):
        if "no rollouts go to a," not in caplog.text:
            raise BarrierTimeoutError("1 of 2 hosts")
        return opened

    gateway = SimpleNamespace(settings="refused", settings_note="--dtype", restarting=False)
    fleet = SimpleNamespace(hosts=[listed(name="a", gateways=[gateway])])
    publisher = offline(engine_settings={"dtype": "half"}, retry_s=60)
    publisher.client.wait_fleet, publisher.client.fleet = wait_fleet, lambda _: fleet
    assert publisher.wait_fleet(1, hosts=2, timeout_s=600) is opened


def test_a_trainer_looks_again_until_every_gateway_has_a_verdict(caplog):
    gateway = SimpleNamespace(settings="", settings_note="--dtype", restarting=False)
    publisher = offline(engine_settings={"dtype": "half"})
    publisher.client.fleet = lambda _: SimpleNamespace(hosts=[listed(name="a", gateways=[gateway])])
    declarer_of(publisher).published(SimpleNamespace(engine_settings=declarer_of(publisher).encoded))
    for gateway.settings in "", "differs", "refused":
        declarer_of(publisher).look()
    (message,) = caplog.messages
    assert "to a, whose engine settings differ" in message


def test_a_gateway_without_a_verdict_causes_extra_looks_only_for_30_s_after_a_new_declaration(monkeypatch):
    clock, looks = SimpleNamespace(monotonic=lambda: now_s), []
    monkeypatch.setattr("patchswarm.daemon.trainer.declarer.time", clock)
    host = listed(gateways=[SimpleNamespace(settings="", settings_note="", restarting=False)])
    publisher = offline()
    publisher.client.fleet = lambda _: looks.append(now_s) or SimpleNamespace(hosts=[host])
    for now_s in 100, 110, 135, 140, 150, 160, 185, 190:
        publisher.declare({"dtype": "half" if now_s < 150 else "float32"})
        declarer_of(publisher).published(SimpleNamespace(engine_settings=declarer_of(publisher).encoded))
        declarer_of(publisher).look()
    assert looks == [100, 110, 135, 150, 160, 185]


def test_a_trainer_hears_of_a_host_without_reports_and_its_name_stays_text(caplog):
    older = listed(name="a\n\x1b[2J", gateways=[], warning="settings unchecked")
    head = listed(name="head", gateways=[], warning="")
    publisher = offline(engine_settings={"dtype": "half"})
    publisher.client.fleet = lambda _: SimpleNamespace(hosts=[head, older])
    declarer_of(publisher).look()
    (message,) = caplog.messages
    assert r"rollouts also go to a\n\x1b[2J, whose engine settings cannot be checked" in message


def test_a_subclass_keeps_its_own_attribute_named_declaration():
    publisher = offline(engine_settings={"dtype": "half"})
    publisher.declaration = "the user's"
    assert declarer_of(publisher).declaration == Declaration(EngineSettings(dtype="float16"), binding=True)


@pytest.mark.extended
async def test_a_held_version_keeps_its_declaration_after_the_cluster_has_forgotten_it(root, tmp_path, monkeypatch):
    save_file(TENSORS, tmp_path / "model.safetensors")
    first, later = (Declaration(EngineSettings(max_model_len=each), binding=True).encode() for each in (1, 2))
    async with head_of(root) as head, member_of(head, root) as host:
        await head.publish("s", tmp_path, engine_settings=first)
        await host.committed("s", 1)
        holds = host.node.service.holds["s"]
        for _ in range(2):
            await holds.put("eval", HoldRequest(version=1))
            monkeypatch.setattr(type(host.driver.view), "engine_settings", lambda *_: later)
            assert holds.describe()[0].target.engine_settings == first


def test_a_trainer_hears_of_each_finding_once_whenever_its_host_joins(caplog):
    hosts = []
    publisher = Publisher("s", client=SimpleNamespace(fleet=lambda _: SimpleNamespace(hosts=hosts)))
    declare(publisher, None, {"dtype": "half"})
    for name, verdict in zip("abcd", ("match", "differs", "differs", "unchecked"), strict=True):
        gateway = SimpleNamespace(settings=verdict, settings_note="--dtype", restarting=False)
        hosts.append(listed(name=name, gateways=[gateway]))
        publisher.fleet()
    differs, unchecked = caplog.messages
    assert all(part in differs for part in ("to b,", "--dtype", "engine_settings=True"))
    assert "to d, whose engine settings cannot be checked" in unchecked
