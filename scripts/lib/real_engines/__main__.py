"""Install the engines and run tests/engines against them."""

from __future__ import annotations

import argparse
import os
import sys

import pytest
from local_fleet import termination_as_exit

from .install import VERSIONS, InstallError, install
from .launch import ROOT, isolate


def main() -> int:
    usage = "%(prog)s [vllm|sglang] [--short] [PYTEST OPTIONS]"
    parser = argparse.ArgumentParser("scripts/test_engines", usage, __doc__, allow_abbrev=False)
    parser.add_argument("--short", action="store_true", help="start each engine once, with a dense model")
    options, rest = parser.parse_known_args()
    engines = []
    while rest and not rest[0].startswith("-"):
        engines.append(rest.pop(0).lower())
        if engines[-1] not in VERSIONS:
            parser.error(f"unknown engine {engines[-1]!r}")
    engines = engines or list(VERSIONS)
    try:
        for engine in engines:
            install(engine)
    except InstallError as error:
        sys.exit(f"error: {error}")
    isolate()
    os.environ["PATCHSWARM_TEST_ENGINES"] = " ".join(f"{name}-dense" if options.short else name for name in engines)
    with termination_as_exit():
        return pytest.main([str(ROOT / "tests/engines"), "--timeout=1200", *rest])


if __name__ == "__main__":
    sys.exit(main())
