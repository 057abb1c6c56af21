"""FleetGRPOTrainer with an adapter of rank 32, on real vLLM under `serve`, by the commands that a user would type."""

import re
import shutil

import pytest
from docs.walks import paste
from real_engines import models
from real_engines.install import install
from real_engines.launch import serve_with

SETUPS = ("adapter-training",)
pytestmark = [pytest.mark.real_start, pytest.mark.skipif(not shutil.which("haproxy"), reason="needs HAProxy")]

TRAIN = """
import logging

from datasets import Dataset
from peft import LoraConfig
from trl import GRPOConfig

from patchswarm import Client, Publisher
from patchswarm.integrations.trl_grpo import FleetGRPOTrainer


def variety(completions, weight_version, **_):
    print(f"\\nrollouts from version {min(weight_version)}", flush=True)
    return [float(len(set(text))) for text in completions]


logging.basicConfig(format="%(asctime)s %(message)s")
FleetGRPOTrainer(
    model="model",
    reward_funcs=variety,
    train_dataset=Dataset.from_dict({"prompt": ["The best thing about winter is", "Once upon a time"]}),
    peft_config=LoraConfig(r=32, target_modules="all-linear"),
    stream=Publisher("poet", client=Client("head/patchswarm.sock")),
    served_model="poet",
    args=GRPOConfig(
        vllm_server_base_url="http://127.0.0.1:8100",
        max_steps=3,
        learning_rate=1e-2,
        per_device_train_batch_size=4,
        num_generations=4,
        max_completion_length=8,
        use_cpu=True,
        bf16=False,
        save_strategy="no",
        report_to="none",
    ),
).train()
"""
START = f"""
cat >train.py <<'EOF'{TRAIN}EOF
patchswarm init --home head --site lab --listen 127.0.0.1:7340 --status-page 127.0.0.1:7341
patchswarm daemon --home head 2>head.log &
until patchswarm status --home head 2>/dev/null; do sleep 1; done
patchswarm publish model --home head --stream base
patchswarm route --home head --stream base --listen 127.0.0.1:8100 2>route.log &
token=$(patchswarm invite --home head)
start_host() {{
  patchswarm serve --join "$token" --home host --site lab --listen 127.0.0.1:7342 \\
    --stream base --lora poet=poet --engine vllm --engine-env vllm-env -- --enforce-eager --max-model-len 1024 \\
    --gpu-memory-utilization 0.05 --kv-cache-memory-bytes 200000000 "$@" >>host.log 2>&1 &
  host=$!
}}
"""
STOP = "kill $(jobs -p)\n"


@pytest.fixture
def run(setup, root):
    models.write_model(root / "model", hidden=64)
    (root / "vllm-env").symlink_to(install(setup.split("-")[0]))
    environment = serve_with("vllm", root)[1] | {"XDG_CACHE_HOME": str(root / "cache")}
    return lambda script: paste(START + script + STOP, root, environment=environment, timeout_s=1100)


async def test_a_trainer_hears_why_its_adapter_is_not_loaded(run, root):
    printed = await run("""
start_host --max-lora-rank 16
python train.py >train.log 2>&1 &
trainer=$!
until grep -q 'cannot load a version' train.log; do kill -0 $trainer; kill -0 $host; sleep 1; done
patchswarm fleet --home head --stream poet
kill -0 $trainer
""")
    assert len(re.findall("stream poet: .* cannot load a version: .*32.*16", (root / "train.log").read_text())) == 1
    assert re.search(" ago .*32.*16", printed)


async def test_an_adapter_trains_with_the_default_rank_and_is_held_through_the_router_of_its_base(run):
    printed = await run("""
start_host
python train.py 2>&1 | tee train.log
gateway=$PATCHSWARM_SERVE_GATEWAY_LISTEN
patchswarm hold $gateway --version 2 --force --endpoint 127.0.0.1:8100 || true
patchswarm hold $gateway --version 2 --stream poet --force --endpoint 127.0.0.1:8100
curl -s 127.0.0.1:8100/v1/completions -H 'Content-Type: application/json' -H 'X-Weight-Version-Exact: 2' \\
  -H 'X-Patchswarm-Held: true' -H 'X-Patchswarm-Held-Stream: poet' -d '{"model": "poet", "prompt": "Once"}'
patchswarm release $gateway --stream poet --endpoint 127.0.0.1:8100
""")
    assert re.findall(r"rollouts from version (\d)", printed) == ["1", "2", "3"]
    assert "stream base has no version 2: its latest is 1; for a version of poet, add --stream" in printed
    assert '"weight_version":"2"' in printed
