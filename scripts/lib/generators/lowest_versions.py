"""Print the lowest version that pyproject.toml allows of each package that scripts/suites/lowest installs."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path
from typing import Any, Final

_TEST_TOOLS: Final = ("gguf", "hypothesis", "pytest", "pyyaml", "setuptools")
"""Prefixes within the `dev` extra. The rest of it would raise the versions of the product's own dependencies."""


def lowest_versions(project: dict[str, Any]) -> list[str]:
    """Return a pin for each requirement that needs no torch. Raises ValueError for one without a plain lower bound."""
    extras = project["optional-dependencies"]
    wanted = [
        *project["dependencies"],
        *(each for name in extras.keys() - {"dev", "torch", "quantize"} for each in extras[name]),
        *(each for each in extras["dev"] if each.startswith(_TEST_TOOLS)),
    ]
    pins = set()
    for requirement in wanted:
        found = re.fullmatch(r"([\w.-]+)>=([\d.]+)(,[<!][^;]*)?", requirement)
        if found is None:
            raise ValueError(f"pyproject.toml: write {requirement!r} as NAME>=VERSION, with a version that exists")
        pins.add(f"{found[1]}=={found[2]}")
    return sorted(pins)


if __name__ == "__main__":
    print(
        *lowest_versions(tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text())["project"]), sep="\n"
    )
