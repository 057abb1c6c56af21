"""serve.sbatch under a real Slurm, with a real engine on two nodes that have no default route."""

import pytest
from real_engines import models
from real_engines.launch import serve_with
from support.system.hosts import DEVICE
from support.system.slurm_site import site_in

from .conftest import ARGUMENTS, output, probe

SETUPS = ("slurm",)
pytestmark = pytest.mark.real_start


def generate(send):
    status, answer = send("/v1/completions", probe(model="qwen"))()
    assert status == 200, answer
    return output(answer)


def test_a_preempted_engine_finishes_its_request_and_comes_back_on_the_same_weights(setup, root):
    first = models.write_model(root / "step-1")
    second = models.write_step(first, root / "step-2", seed=1)
    arguments, environment = serve_with("vllm", root)
    for name in ("VLLM_HOST_IP", "VLLM_PORT", "PATH"):
        environment.pop(name, None)
    environment |= {"GLOO_SOCKET_IFNAME": DEVICE, "XDG_CACHE_HOME": str(root / "cache")}

    with site_in(root) as site:
        site.head.publish(first, "qwen")
        job = site.submit(
            "--nodes 2 --exclusive", "--grace", "100s", *arguments, *ARGUMENTS[setup].split(), **environment
        )
        fresh = generate(site.gateway(job, 1))
        site.head.publish(second, "qwen")
        send = site.gateway(job, 2)
        updated = generate(send)
        assert updated != fresh

        answer = send("/v1/completions", probe(model="qwen", max_tokens=300))
        site.slurm.until(lambda: send("/patchswarm/status")()[1]["active_requests"])
        site.slurm.submit("--partition=urgent", "--nodes=2", "--exclusive", "--wrap", "true")
        status, body = answer()
        assert (status, body["usage"]["completion_tokens"]) == (200, 300)
        assert generate(site.gateway(job, 2, run=1)) == updated
        assert "requeueing after a preemption" in site.slurm.log(job)

        site.head.publish(first, "qwen")
        send = site.gateway(job, 3, run=1)
        move = send("/patchswarm/status")()[1]["moves"][-1]
        assert (move["method"], move["checked"]) == ("delta", False), "the first run's check still counts"
        assert generate(send) == fresh
