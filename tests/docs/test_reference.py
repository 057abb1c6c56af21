"""The generated reference pages match the code."""

import re

import pytest
from generators import reference_pages

from patchswarm.daemon.config.home import Home
from patchswarm.daemon.config.schema import Config, render

from .markdown import ROOT

PAGES = reference_pages.pages()


@pytest.mark.parametrize("name", PAGES)
def test_the_page_is_up_to_date(name):
    written = (reference_pages.FOLDER / name).read_text(encoding="utf-8")
    assert written == PAGES[name], f"docs/reference/{name} is out of date; run scripts/dev/write_reference"


def test_the_documented_defaults_parse_to_the_real_ones():
    lines = []
    for line in PAGES["configuration.md"].splitlines():
        if section := re.fullmatch(r"## `(\[.+\])`", line):
            lines.append(section[1])
        elif row := re.match(r"\| `(\w+)` \| .+? \| `(.+?)` \|", line):
            lines.append(f"{row[1]} = {row[2]}")
    home = Home(ROOT)
    assert Config.parse("\n".join(lines), home) == Config.parse("[stream.NAME]", home)


def test_every_key_of_a_new_configuration_file_is_documented():
    keys = re.findall(r"^# (\w+) = ", render({}), re.MULTILINE)
    assert keys
    assert re.findall(r"^\| `(\w+)` \|", PAGES["configuration.md"], re.MULTILINE) == keys


def test_an_option_that_is_only_named_is_explained_where_the_page_points():
    parts = dict(re.findall(r"^#+ ([^\n]+)\n(.*?)(?=^#|\Z)", PAGES["commands.md"], re.MULTILINE | re.DOTALL))
    pointers = re.findall(r"^(?:As for \[(\w+)\][^:]+|Shared options): (.+)", PAGES["commands.md"], re.MULTILINE)
    assert {command for command, _ in pointers} > {"", "serve"}
    for command, flags in pointers:
        table = parts[f"patchswarm {command}" if command else "Shared options"]
        for flag in re.findall(r"`(.+?)`", flags):
            assert re.search(rf"^\| `(-\w, )?{flag}[ `]", table, re.MULTILINE), (command, flag)


def test_a_key_points_only_to_an_option_that_serve_explains():
    serve = PAGES["commands.md"].partition("### patchswarm serve\n")[2].partition("\n#")[0]
    flags = re.findall(r"\| As \[`(.+?)`\]", PAGES["configuration.md"])
    assert flags
    assert [flag for flag in flags if not re.search(rf"^\| `{flag}[ `]", serve, re.MULTILINE)] == []
