"""The SkyPilot task, without a cloud. scripts/test_skypilot installs SkyPilot and also runs the slow tests."""

import json
import os
import re
import shlex
import subprocess
import urllib.request
from pathlib import Path

import numpy as np
import pytest
import yaml
from local_fleet import COMMAND, LocalFleet, clean_environment, free_port
from local_fleet.polling import until
from safetensors.numpy import save_file
from support.engines import stand_in_engine

from patchswarm.daemon.cli.app import main

ROOT = Path(__file__).parents[2]
TASK = yaml.safe_load((ROOT / "scripts/deploy/skypilot/serve.yaml").read_text())
VARIABLES = TASK["envs"] | {"STREAM": "policy", "SKYPILOT_NUM_GPUS_PER_NODE": "2"}

PARSE = """
import json, sys
from sky.client.cli.command import launch
from sky.utils.dag_utils import load_chain_dag_from_yaml

given = launch.make_context("launch", sys.argv[1:]).params
[task] = load_chain_dag_from_yaml(*given["entrypoint"], list(given["env"]), list(given["secret"])).tasks
task.validate_name(), task.validate_run(), task.expand_and_validate_workdir()
secrets = {name: value.get_secret_value() for name, value in task.secrets.items()}
print(json.dumps({"envs": task.envs, "secrets": secrets, "run": task.run, "workdir": task.workdir}))
"""


def test_serve_takes_the_command_and_opens_no_port(tmp_path):
    (program := tmp_path / "engine/bin/patchswarm").parent.mkdir(parents=True)
    program.write_text('#!/bin/sh\nprintf "%s\\n" "$@"\n')
    program.chmod(0o755)
    variables = os.environ | VARIABLES | {"HOME": str(tmp_path), "ENGINE_ARGUMENTS": "--max-model-len 8192"}
    name, *arguments = subprocess.check_output(["bash", "-uc", TASK["run"]], env=variables, text=True).splitlines()
    given = main.commands[name].make_context(name, arguments).params
    assert (name, given["stream"], given["listen"], given["reconfigure"]) == ("serve", "policy", "", True)
    assert given["arguments"] == ("--tensor-parallel-size", "2", "--max-model-len", "8192")


def test_it_installs_the_same_vllm_as_the_image():
    image = (ROOT / "scripts/deploy/container/Containerfile.engine").read_text()
    assert re.search(r"vllm==(\S+)", TASK["setup"])[1] == re.search(r"vllm-openai:v(\S+)", image)[1]


@pytest.mark.slow
@pytest.mark.skipif("SKYPILOT_VENV" not in os.environ, reason="needs SkyPilot: run scripts/test_skypilot")
def test_skypilot_reads_the_documented_launch_and_requires_a_stream(tmp_path):
    def parse(line):
        variables = {"PATH": os.environ["PATH"], "HOME": str(tmp_path), "PATCHSWARM_JOIN_TOKEN": "a-token"}
        variables |= {"SKYPILOT_DISABLE_USAGE_COLLECTION": "1", "SKYPILOT_DISABLE_LOCAL_API_SERVER": "1"}
        offline = ["unshare", "--map-root-user", "--net", f"{os.environ['SKYPILOT_VENV']}/bin/python", "-Pc", PARSE]
        command = [*offline, *shlex.split(line)]
        return subprocess.run(command, cwd=ROOT, env=variables, capture_output=True, text=True, check=False)

    line = re.search(r"^sky launch (.*)", (ROOT / "docs/deploy.md").read_text(), re.MULTILINE)[1]
    done = parse(line)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout.splitlines()[-1]) == {
        "envs": TASK["envs"] | {"STREAM": "policy"},
        "secrets": {"PATCHSWARM_JOIN_TOKEN": "a-token"},
        "run": TASK["run"],
        "workdir": str(ROOT),
    }
    refused = parse(line.replace("--env STREAM=policy", ""))
    assert (refused.returncode, "'STREAM'" in refused.stderr) == (1, True)


@pytest.mark.slow
def test_the_command_joins_a_head_and_serves_each_version_through_its_router(root):
    def answer(version):
        body = {"model": "policy", "prompt": "a", "max_tokens": 1, "weight_version": {"min_version": version}}
        url, headers = f"http://{router}/v1/completions", {"Content-Type": "application/json"}
        try:
            with urllib.request.urlopen(urllib.request.Request(url, json.dumps(body).encode(), headers)) as response:
                return json.load(response)["choices"][0]["text"]
        except OSError as error:
            if isinstance(error, urllib.request.HTTPError):
                error.close()
            assert [each.poll() for each in programs] == [None, None]

    (stand_in_engine.install(root / "rented/engine") / "bin/patchswarm").symlink_to(COMMAND)
    (model := root / "model").mkdir()
    (model / "config.json").write_text("{}")
    with LocalFleet(root) as fleet:
        head, router = fleet.add_head(), f"127.0.0.1:{free_port()}"
        variables = clean_environment() | VARIABLES | dict.fromkeys(TASK["secrets"], head.invite())
        variables |= {"HOME": str(root / "rented"), "PATCHSWARM_SERVE_GATEWAY_LISTEN": f"127.0.0.1:{free_port()}"}
        route = [COMMAND, "route", "--home", head.home, "--stream", "policy", "--listen", router]
        programs = [subprocess.Popen(["bash", "-c", TASK["run"]], env=variables), subprocess.Popen(route)]
        try:
            for version in 1, 2:
                save_file({"embed": np.full(8, version, np.float32)}, model / "model.safetensors")
                head.publish(model, "policy")
                assert int(until(lambda version=version: answer(version), "the rented host answers")) == version
        finally:
            for program in programs:
                program.terminate()
                program.wait(60)
