import pytest
from support.timing import until

from patchswarm.daemon.config.schema import Gateway
from patchswarm.daemon.errors import ConfigError
from patchswarm.daemon.gateway.access import TOKEN_VARIABLE, Access

TOKEN = "a-token-of-sixteen-characters"


async def test_every_route_but_health_needs_the_token(open_serving, sglang):
    gateway = await open_serving(sglang, access=Access(token=TOKEN), wait_on_update_calls=True)
    assert (await gateway.ask("/health")).status == 200
    for path, body in ("/generate", {"text": "hi"}), ("/patchswarm/status", None), ("/pause", {}):
        for headers in ({}, {"Authorization": "Bearer wröng"}):
            assert (await gateway.ask(path, body, headers=headers)).status == 401
        for headers in ({"Authorization": f"bearer {TOKEN}"}, {"X-Api-Key": TOKEN}):
            assert (await gateway.ask(path, body, headers=headers)).status == 200


async def test_an_unmet_constraint_can_be_retryable_and_a_router_shares_out_the_wait(open_serving, sglang):
    gateway = await open_serving(sglang, access=Access(not_ready_status=429))
    answer = await gateway.generate(weight_version={"min_version": 2, "wait_s": 0})
    assert (answer.status, answer.json()["type"]) == (429, "WeightVersionNotReady")
    body = {"text": "hi", "weight_version": {"min_version": 2, "wait_s": 200}}
    assert (await gateway.ask("/generate", body, headers={"X-Patchswarm-Attempts": "999"})).status == 503


async def test_the_daemon_learns_what_the_engine_serves_and_when_it_dies(gateway, node, sglang):
    name = gateway.url.removeprefix("http://")
    await node.commit(2)
    await until(lambda: name in node.registered and getattr(node.registered[name].streams["qwen"], "version", 0) == 2)
    assert node.registered[name].streams["qwen"].method == "full"
    assert not sglang.paused
    await sglang.stop()
    await until(lambda: node.registered[name].problem and node.registered[name].streams == {"qwen": None})


@pytest.mark.parametrize(
    ("advertise", "url"),
    [("", "http://[::1]:80"), ("gpu", "http://gpu:80"), ("gpu:9", "http://gpu:9"), ("https://gpu/", "https://gpu")],
)
def test_advertised_addresses(advertise, url):
    assert Access(advertise=advertise).url("::1", 80) == url


def test_bad_credentials_never_leave_a_gateway_open(tmp_path, monkeypatch):
    (empty := tmp_path / "empty").touch()
    for key in ("token_file", "tls_cert", "tls_key"):
        for file in (empty, tmp_path / "missing"):
            with pytest.raises(ConfigError):
                Access.of(Gateway(**{key: str(file)}))
    monkeypatch.setenv(TOKEN_VARIABLE, "")
    with pytest.raises(ConfigError, match=TOKEN_VARIABLE):
        Access.of(Gateway())
