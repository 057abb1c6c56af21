"""What becomes of each code block of the pages.

Shell blocks are named by page and by how they begin. Python blocks are run wherever their page is.
"""

from dataclasses import dataclass


@dataclass(frozen=True)
class Run:
    """Run it, on the machine `on`. With `until` its commands go on for ever, and are stopped when they printed that."""

    on: str = "head"
    until: str = ""


@dataclass(frozen=True)
class Read:
    """Hold it against the parsers only, because of `why`; `tests` run the same."""

    why: str
    tests: tuple[str, ...] = ()


WALKS = ("README.md", "docs/tutorial.md")
"""Pages whose blocks are pasted into one shell, starting from nothing. The tutorial runs in tests/engines."""

TALES = ("docs/evaluation.md", "docs/reference/gateway.md", "docs/operations.md")
"""Pages whose blocks are run by a test that knows what happens between them."""

EXAMPLES = {
    "docs/formats.md",
    "docs/frameworks/openrlhf.md",
    "docs/frameworks/prime-rl.md",
    "docs/frameworks/skyrl.md",
    "docs/frameworks/trl.md",
    "docs/reference/frameworks.md",
    "docs/reference/http-api.md",
    "docs/reference/publishing.md",
    "docs/patch-size.md",
    "docs/reference/python-api.md",
    "docs/sharded-publishing.md",
    "docs/reference/streams.md",
    "docs/trainers.md",
}
"""Pages whose blocks are run beside a head that has versions."""

_PACKAGING = ("tests/scripts/test_packaging.py",)
_INSTALL = ("tests/scripts/test_install.py",)
_CLUSTER = Read("needs a cluster", ("scripts/test_kubernetes",))
_PODMAN = Read("needs podman", ("tests/scripts/test_packaging.py",))
_TRAINER_CALLS = Read("needs the framework and its engines", ("tests/engines/test_trainers.py",))
_CHECK = Read("needs the engine", ("tests/engines/test_check.py",))
_MILES = Read("needs miles and SGLang", ("tests/daemon/integrations/test_miles_trainer.py",))
_FIRST_RUN = Read("needs six machines, verl and vLLM", ("tests/docs/test_first_run.py",))
_WATCHED = Run(until=" as version ")

SHELL = {
    "README.md": {
        "scripts/demo": Read("minutes, and an environment of its own", ("tests/scripts/test_demo.py",)),
        "pip install /path": _CHECK,
        "python3 -m venv": Read("the tests run in such an environment", _PACKAGING),
        "cd ": Run(),
        "python - ": Run(),
    },
    "docs/evaluation.md": {
        "patchswarm hold gpu-7 --version": Read("needs a fleet", ("tests/daemon/route/test_holds.py",)),
        "patchswarm hold gpu-7 --stream": Read("needs a fleet", ("tests/daemon/route/test_holds.py",)),
    },
    "docs/scheduled-trainers.md": dict.fromkeys(
        ("install -m 600", "#!/bin/bash"), Read("needs Slurm", ("tests/scripts/test_slurm_trainer.py",))
    ),
    "docs/tutorial.md": {
        "python3 -m venv ~/patchswarm-tutorial/env": Read("the tests run in such an environment", _PACKAGING),
        "python3 -m venv ~/patchswarm-tutorial/vllm-env": Read("needs a GPU"),
        "XDG_CACHE_HOME": Read("installs the engine", ("scripts/suites/engines",)),
        "cd ": Read("downloads a model"),
        **dict.fromkeys(("flags=", "patchswarm check", "patchswarm init", "patchswarm serve"), Run()),
        **dict.fromkeys(("python train.py", "patchswarm wait", "curl -s http", "curl -s -X POST", "kill"), Run()),
    },
    "docs/formats.md": {"patchswarm serve": Read("needs the engine", ("tests/engines/test_formats.py",))},
    "docs/check.md": {"patchswarm check": _CHECK},
    "docs/first-run.md": {
        "python3.12 -m venv": Read("the tests run in such an environment", _PACKAGING),
        **dict.fromkeys(("export AWS", "patchswarm init", "patchswarm serve", "patchswarm join"), _FIRST_RUN),
        **dict.fromkeys(("python3 - ", "python3 -m verl", "patchswarm fleet", "patchswarm daemon"), _FIRST_RUN),
    },
    "docs/deploy.md": {
        **dict.fromkeys(("sudo scripts/install", "sudo /opt", "sudo systemctl"), Read("needs systemd", _INSTALL)),
        "export PATCHSWARM_HOME": Read("needs two machines"),
        "export PATCHSWARM_JOIN_TOKEN=TOKEN ": Read("needs Slurm", ("tests/scripts/test_slurm.py",)),
        "podman build": _PODMAN,
        "export PATCHSWARM_JOIN_TOKEN=TOKEN\nsky": Read("needs a cloud", ("tests/scripts/test_skypilot.py",)),
    },
    "docs/reference/operations.md": {
        "sudo sysctl": Read("changes the host's kernel"),
        "run()": _PODMAN,
    },
    "docs/reference/frameworks.md": {
        "python3 -m verl.trainer.main_ppo": Read("needs verl", ("tests/daemon/integrations/test_on_ray.py",)),
        "patchswarm write-deltas": Read("needs SGLang", ("tests/daemon/trainer/slime/test_exporter.py",)),
        "export PATCHSWARM_STREAM": _MILES,
        "patchswarm watch": _WATCHED,
    },
    "docs/reference/engines.md": dict.fromkeys(
        ("VLLM_", "SGLANG_"), Read("needs the engine", ("tests/engines/test_real.py",))
    ),
    "docs/frameworks/openrlhf.md": {
        "patchswarm route": Read("runs until stopped", ("tests/daemon/route/test_haproxy.py",)),
        "patchswarm serve": Read("needs the engine", ("tests/engines/test_serve.py",)),
        "python3 train.py": Read("needs OpenRLHF", ("tests/daemon/integrations/test_openrlhf_fleet.py",)),
    },
    "docs/frameworks/prime-rl.md": {
        "patchswarm publish": _TRAINER_CALLS,
        "patchswarm watch /checkpoints/run17/broadcasts": _WATCHED,
        "patchswarm serve": Read("needs the engine", ("tests/engines/test_serve.py",)),
    },
    "docs/frameworks/slime.md": {
        "patchswarm publish": _TRAINER_CALLS,
        "patchswarm serve": Read("needs the engine", ("tests/engines/test_serve.py",)),
        "export PATCHSWARM_STREAM=policy": Read("needs slime", ("tests/daemon/integrations/test_slime_trainer.py",)),
    },
    "docs/frameworks/miles.md": dict.fromkeys(("patchswarm publish", "patchswarm serve", "export PATCHSWARM"), _MILES),
    "docs/frameworks/skyrl.md": {
        "patchswarm route": Read("runs until stopped", ("tests/daemon/route/test_haproxy.py",)),
        "patchswarm serve": Read("needs the engine", ("tests/daemon/integrations/test_skyrl_fleet.py",)),
        "python3 train.py": Read("needs SkyRL", ("tests/daemon/integrations/test_skyrl_fleet.py",)),
    },
    "docs/frameworks/trl.md": {"patchswarm serve": Read("needs the engine", ("tests/engines/test_serve.py",))},
    "docs/frameworks/verl.md": {
        "python3 -m verl.trainer.main_ppo ... \\\n  trainer": Read("needs verl", ("scripts/lib/demo_rl/verl_run.py",)),
        "python3 -m verl.trainer.main_ppo ... \\\n  algo": Read("needs verl", ("scripts/lib/demo_rl/verl_run.py",)),
        "patchswarm publish": Read("needs a model", ("scripts/lib/demo_rl/verl_adapter.py",)),
        "python3 -m verl.trainer.main_ppo ... \\\n  actor": Read(
            "needs verl", ("scripts/lib/demo_rl/verl_adapter.py",)
        ),
    },
    "docs/reference/gateway.md": {
        "patchswarm gateway --engine sglang": Run(),
        "curl": Run(),
        "# on the first host": Read("needs two hosts", ("tests/daemon/gateway/test_group.py",)),
    },
    "docs/reference/http-api.md": {"export SOCKET": Run()},
    "docs/reference/mirror.md": {"pip": Read("the tests run in such an environment", _PACKAGING)},
    "docs/operations.md": {
        "install -d": Run(),
        "patchswarm backup": Run(),
        "patchswarm daemon --restore": Run(),
        "patchswarm publisher adopt": Run("rollout"),
        "patchswarm publisher rotate": Run("rollout"),
        "patchswarm revoke": Run("rollout"),
    },
    "docs/rl-loop.md": {
        "curl": Read("needs the engine", ("tests/engines/test_tutorial.py",)),
        "patchswarm fleet": Read("needs rollout hosts", ("tests/daemon/node/service/test_fleet_service.py",)),
        "patchswarm route": Read("runs until stopped", ("tests/daemon/route/test_haproxy.py",)),
    },
    "docs/reference/router.md": {
        "patchswarm route --stream": Read("runs until stopped", ("tests/daemon/route/test_tunnels.py",)),
        "patchswarm route --join": Read("runs until stopped", ("tests/daemon/route/test_join.py",)),
        "patchswarm gateway": Read("needs a certificate", ("tests/daemon/route/test_haproxy.py",)),
    },
    "docs/serve.md": {
        "patchswarm vouch": Read("needs the engine", ("tests/engines/test_vouch.py",)),
        "patchswarm serve --join": Read("needs the engine", ("tests/engines/test_serve.py",)),
        "patchswarm serve --base": Read("needs the engine", ("tests/engines/test_serve.py",)),
        "patchswarm serve --lora": Read("needs the engine", ("tests/engines/test_serve_adapters.py",)),
        "export PATCHSWARM_JOIN_TOKEN": Read("needs the engine and two hosts", ("tests/engines/test_nodes.py",)),
    },
    "docs/internals/simulator.md": {
        "scripts/simulate/swarm": Read("minutes", ("tests/simulation",)),
        "scripts/bench wan": Read("needs root", ("tests/scripts/test_wan_lab.py",)),
    },
    "docs/reference/streams.md": {"patchswarm rollback": Run(), "patchswarm pin": Run(), "patchswarm stream": Run()},
    "docs/patch-size.md": {"patchswarm inspect": Run()},
    "docs/trainers.md": {"patchswarm watch": _WATCHED},
    "docs/kubernetes.md": dict.fromkeys(
        ("helm install", "kubectl apply", "helm upgrade", "kubectl scale", "kubectl delete"), _CLUSTER
    ),
    "docs/upgrading.md": {"sudo scripts/install": Read("needs systemd", _INSTALL)},
    "docs/reference/upgrade-notes.md": dict.fromkeys(("helm template", "helm install"), _CLUSTER),
}


def plan_of(block):
    """What becomes of a shell or Python block. Fails when nobody has said so."""
    if block.language == "python":
        assert block.page in {*WALKS, *TALES, *EXAMPLES}, f"{block}: put the page into EXAMPLES in tests/docs/plan.py"
        return Run()
    found = [what for start, what in SHELL.get(block.page, {}).items() if block.text.startswith(start)]
    assert len(found) == 1, f"{block}: say in tests/docs/plan.py what becomes of {block.text.splitlines()[0]!r}"
    return found[0]
