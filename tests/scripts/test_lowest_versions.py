"""The pins of scripts/suites/lowest, and its check that every module can be imported."""

import importlib
import importlib.util
import tomllib
from pathlib import Path

import pytest
from generators.lowest_versions import lowest_versions

ROOT = Path(__file__).parents[2]
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
HOSTS = {"omegaconf", "torch", "vllm", "sglang", "trl", "transformers", "verl", "ray"}
"""What the programs that load a plugin or a hook bring along."""


def test_every_dependency_is_pinned_to_its_lower_bound():
    project = PYPROJECT["project"]
    declared = project["dependencies"] + project["optional-dependencies"]["mirror"]
    assert {each.replace(">=", "==") for each in declared} <= set(lowest_versions(project))


@pytest.mark.parametrize("requirement", ["numpy", "numpy>1", "numpy>=1; python_version < '3.12'"])
def test_a_requirement_without_a_plain_lower_bound_is_refused(requirement):
    with pytest.raises(ValueError, match="NAME>=VERSION"):
        lowest_versions({"dependencies": [requirement], "optional-dependencies": {"dev": []}})


@pytest.mark.skipif(importlib.util.find_spec("torch") is not None, reason="it is for scripts/suites/lowest")
def test_every_module_imports_unless_it_needs_a_framework():
    files = [path for layer in ("protocol", "storage", "daemon") for path in sorted((ROOT / layer).rglob("*.py"))]
    missing = set()
    for path in files:
        parts = path.relative_to(ROOT).with_suffix("").parts
        if "__main__" not in parts and "public" not in parts:
            try:
                importlib.import_module(".".join(("patchswarm", *parts)).removesuffix(".__init__"))
            except ModuleNotFoundError as error:
                missing.add(error.name.partition(".")[0])
    assert "torch" in missing
    assert missing <= HOSTS
