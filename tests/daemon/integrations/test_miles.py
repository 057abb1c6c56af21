"""What miles's hooks add to slime's."""

import asyncio
from argparse import Namespace
from unittest import mock

import pytest
from daemon.gateway.drivers.contract_sglang import ContractSglang

from patchswarm.daemon.integrations import slime
from patchswarm.integrations import miles


@pytest.mark.parametrize(
    ("hook", "arguments", "is_first"),
    [
        ("publish_from_shards", (), True),
        ("publish_weights", ("/deltas", []), True),
        ("publish_weights", ("/deltas/weight_v000001", []), False),
    ],
)
async def test_a_run_warns_once_of_settings_that_the_hosts_lack(monkeypatch, caplog, hook, arguments, is_first):
    monkeypatch.setattr(slime, hook, shared := mock.Mock())
    async with ContractSglang() as engine:
        engine.options = {"dtype": "auto", "enable_fp32_lm_head": False, "kv_cache_dtype": "fp8_e4m3"}
        args = Namespace(fp16=True, sglang_enable_fp32_lm_head=True, sglang_kv_cache_dtype="fp8_e4m3")
        args.rollout_external_engine_addrs = [engine.url]
        await asyncio.to_thread(getattr(miles, hook), args, *arguments)
    getattr(miles, hook)(args, *arguments)  # nothing answers any more
    remedies = [each.message.rpartition("with ")[2] for each in caplog.records if each.name == "patchswarm"]
    assert remedies == ["--dtype float16", "--enable-fp32-lm-head"] * is_first
    assert shared.call_args_list == [mock.call(args, *arguments)] * 2
