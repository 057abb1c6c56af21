"""Install the engines and run tests/engines against them."""

from __future__ import annotations

import argparse
import os
import signal
import sys

import pytest

from .install import VERSIONS, InstallError, device, install, library_sources
from .launch import ROOT, isolate, quick_start


def main() -> int:
    usage = "%(prog)s [vllm|sglang] [--short] [PYTEST OPTIONS]"
    parser = argparse.ArgumentParser("scripts/suites/engines", usage, __doc__, allow_abbrev=False)
    parser.add_argument("--short", action="store_true", help="run only a dense model; in vLLM also gpt-oss")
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
        if device() == "cpu" and not options.short:
            library_sources()
    except InstallError as error:
        sys.exit(f"error: {error}")
    if options.short:
        os.environ.update(quick_start())
    isolate()
    short = [f"{name}-{setup}" for name in engines for setup in ("dense", "gpt_oss")]
    os.environ["PATCHSWARM_TEST_ENGINES"] = " ".join(short if options.short else engines)
    for number in (signal.SIGTERM, signal.SIGHUP):
        # pytest then stops the engines and ends. A SystemExit would fail only the running test.
        signal.signal(number, signal.default_int_handler)
    return pytest.main([str(ROOT / "tests/engines"), "--timeout=1200", *rest])


if __name__ == "__main__":
    sys.exit(main())
