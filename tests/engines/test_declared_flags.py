"""Each engine's own parser reads every declared setting as it was meant. Run this with scripts/suites/engines."""

import json
import subprocess

from real_engines.install import install
from real_engines.launch import engine_environment

from patchswarm.daemon.ipc.engine_settings import SETTINGS, choices_of, overrides_in, problem_with, read_options
from patchswarm.daemon.serve.engine_command import EngineCommand

SETUPS = ("layouts",)
PARSERS = {
    "vllm": """
from vllm import envs
from vllm.engine.arg_utils import AsyncEngineArgs
from vllm.utils.argparse_utils import FlexibleArgumentParser
AsyncEngineArgs.add_cli_args(parser := FlexibleArgumentParser())
variable = lambda name: getattr(envs, name)
""",
    "sglang": """
import argparse
from sglang.srt.environ import envs
from sglang.srt.server_args import ServerArgs
ServerArgs.add_cli_args(parser := argparse.ArgumentParser())
variable = lambda name: getattr(envs, name).get()
""",
}
PARSE = """
import json, os, sys
from unittest.mock import patch
found, (names, cases) = [], json.load(sys.stdin)
for arguments, variables in cases:
    with patch.dict(os.environ, variables):
        found.append(vars(parser.parse_args(["--model", "m", *arguments])) | {name: variable(name) for name in names})
print("parsed:", json.dumps(found, default=str))
"""


def test_the_engine_parses_each_value_and_has_the_defaults_of_the_table(setup, tmp_path):
    kind = setup.split("-")[0]
    prefix = install(kind)
    spellings = {name: each for name, row in SETTINGS.items() if (each := row.on(kind))}
    cases = [
        ((), {name: value})
        for name, each in spellings.items()
        for value in (*choices_of(name), True, False, 4096, -1, 2.5)
        if not problem_with(name, value) and each.written(value) is not None
    ]
    option, merged = spellings["rope_type"], {"fp32_head": True, "rope_type": "yarn", "rope_factor": 4.0}
    cases += [((option.name, '{"own": 1}'), merged), *([((f"{option.name}.own", "1"), merged)] * (kind == "vllm"))]
    commands = [EngineCommand.of(kind, prefix, own, name="m", adapters=False).declaring(each) for own, each in cases]
    names = [each.name for each in spellings.values() if each.is_variable]
    given = json.dumps([names, [(each.arguments, each.variables) for each in commands]])
    line = [prefix / "bin/python", "-c", PARSERS[kind] + PARSE]
    output = subprocess.check_output(line, input=given, text=True, env=engine_environment(), cwd=tmp_path)
    defaults = {name: each.default for name, each in spellings.items() if each.default is not None}
    for (own, settings), parsed in zip(cases, json.loads(output.partition("parsed:")[2].splitlines()[0]), strict=True):
        expected, actual = defaults | settings, read_options(kind, parsed)
        assert {name: actual[name] for name in expected} == expected
        assert ("own" in overrides_in(parsed[option.keyword])) == bool(own)
