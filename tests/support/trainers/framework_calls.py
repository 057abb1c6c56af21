"""Make calls with the HTTP code of slime or miles, on Ray and under our hooks. It runs in the framework's environment.

    python -m support.trainers.framework_calls FRAMEWORK ENGINE_PORT ROUTER_PORT

Each input line names calls to make at once, and each output line has their results.
"""

import asyncio
import inspect
import json
import logging
import os
import sys
from importlib import import_module
from importlib.util import find_spec
from types import SimpleNamespace
from unittest import mock

UNUSED = """sglang.srt.server_args sglang.srt.utils slime.utils.accelerator slime.utils.misc miles.utils.misc
miles.backends.megatron_utils.lora_utils miles.utils.env_report miles.utils.logging_utils"""


def prepare():
    """Keep torch and SGLang from being imported."""
    sys.modules.update({name: mock.MagicMock() for name in UNUSED.split()})


async def control_client(ray, framework, args, port):
    """Return the framework's client of an engine: an object in this process, or a Ray actor."""
    package = f"{framework}.backends.sglang_utils"
    if find_spec(f"{package}.sglang_api_client"):
        return import_module(f"{package}.sglang_api_client").SGLangApiClient(f"http://127.0.0.1:{port}")
    actor = ray.remote(import_module(f"{package}.sglang_engine").SGLangEngine).remote(args, 0)
    await actor.__ray_call__.remote(lambda it: vars(it).update(node_rank=0, server_host="127.0.0.1", server_port=port))
    return actor


async def main(framework, engine_port, router_port):
    results = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)
    logging.basicConfig(level=logging.INFO)
    (ray := import_module("ray")).init(
        address="local",
        num_cpus=2,
        include_dashboard=False,
        object_store_memory=100_000_000,
        runtime_env={"worker_process_setup_hook": "support.trainers.framework_calls.prepare"},
        _node_ip_address="127.0.0.1",
        _temp_dir=os.environ["HOME"],
    )
    prepare()
    args = SimpleNamespace(
        rollout_external_engine_addrs=[f"127.0.0.1:{engine_port}"],
        sglang_router_ip="127.0.0.1",
        sglang_router_port=router_port,
        sglang_server_concurrency=8,
        use_distributed_post=True,
        num_gpus_per_node=1,
        rollout_num_gpus=1,
        rollout_num_gpus_per_engine=1,
        eval_num_gpus=0,
    )
    http, hooks = map(import_module, (f"{framework}.utils.http_utils", "patchswarm.daemon.integrations.framework_http"))
    if framework == "miles":
        import_module("patchswarm.integrations.miles").data_source(args, vars)
    else:
        http.init_http_client(args)
        hooks.protect_rollouts(args)
    engine, router = await control_client(ray, framework, args, engine_port), f"http://127.0.0.1:{router_port}"
    hooks.protect_engines(args, [engine])

    async def call(name, *arguments):
        if name == "generate":  # with a single attempt, so that the framework's own minute of retries cannot help
            answer = await http.post(f"{router}/generate", {"text": "hi"}, max_retries=1)
            return answer["meta_info"]["weight_version_start"]
        if name == "abort":
            (worker,) = (await http.get(f"{router}/workers"))["workers"]
            await http.post(f"{worker['url']}/abort_request", {"abort_all": True}, max_retries=1)
        else:
            method = getattr(engine, name)
            await (method if inspect.ismethod(method) else method.remote)(*arguments)
        return None

    while line := await asyncio.to_thread(sys.stdin.readline):
        answers = await asyncio.gather(*(call(*each.split()) for each in line.split(",")))
        print(json.dumps(answers), file=results, flush=True)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
