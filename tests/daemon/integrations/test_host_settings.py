"""Warnings about a host's vLLM settings. tests/engines/test_recipe_settings.py asks real vLLM."""

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from patchswarm.daemon.integrations.endpoint import Endpoint
from patchswarm.daemon.integrations.host_settings import Expected

EXPECTED = Expected("processed_logprobs", "bfloat16", 4096, fp32_head=True)
MATCHING = {
    "logprobs_mode": "processed_logprobs",
    "dtype": "torch.bfloat16",
    "max_model_len": 8192,
    "hf_overrides": {"head_dtype": "float32"},
}


async def flags(caplog, response, expected=EXPECTED):
    async def handle(request):
        assert (request.path_qs, request.headers["Authorization"]) == ("/server_info?config_format=json", "Bearer t")
        return response

    async with RawTestServer(handle) as server:
        await expected.check(Endpoint.of(f"127.0.0.1:{server.port}", "t", None, 60))
    return [each.getMessage().partition("start vLLM with ")[2] for each in caplog.records if each.name == "patchswarm"]


def host(**settings):
    return web.json_response({"vllm_config": {"model_config": MATCHING | settings}})


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, []),
        ({"logprobs_mode": "raw_logprobs"}, ["--logprobs-mode processed_logprobs"]),
        ({"dtype": "torch.float16", "max_model_len": 4095}, ["--dtype bfloat16", "--max-model-len 4096"]),
        ({"hf_overrides": {}}, ["""--hf-overrides '{"head_dtype": "float32"}'"""]),
    ],
)
async def test_each_contradiction_names_its_flag(caplog, settings, expected):
    assert await flags(caplog, host(**settings)) == expected


async def test_what_the_trainer_does_not_assume_is_free(caplog):
    assert not await flags(caplog, host(logprobs_mode="raw_logprobs", hf_overrides={}), Expected(dtype="auto"))


@pytest.mark.parametrize(("status", "text"), [(404, "Not Found"), (200, '{"ready": true}')])
async def test_a_host_that_does_not_tell_its_settings_passes(caplog, status, text):
    assert not await flags(caplog, web.Response(status=status, text=text))
