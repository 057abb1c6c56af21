"""The help is arranged by task and fits a terminal of 80 columns, and the reference page has every flag."""

import re
import shlex

import click
import pytest
from click.shell_completion import ShellComplete
from click.testing import CliRunner
from generators import reference_pages

from patchswarm.daemon.cli import sections
from patchswarm.daemon.cli.app import main

WIDTH = 78
"""What click uses of 80 columns."""
GENERAL = {"--home", "--socket", "--json", "-h", "--help"}
MAX_UNSECTIONED = 5
"""A command with more options of its own needs sections."""


def walk(command=main, path=()):
    yield path, command
    for name, each in getattr(command, "commands", {}).items():
        yield from walk(each, (*path, name))


COMMANDS = dict(walk())


def those(test):
    return pytest.mark.parametrize("path", [path for path, each in COMMANDS.items() if test(each)], ids=" ".join)


def help_of(path):
    result = CliRunner().invoke(main, [*path, "--help"], terminal_width=WIDTH, prog_name="patchswarm")
    assert result.exit_code == 0, result.exception
    return result.stdout


def own_flags(command):
    return [
        each.opts[0]
        for each in command.params
        if isinstance(each, click.Option) and not each.hidden and each.opts[0] not in GENERAL
    ]


def summary(command):
    return " ".join(command.help.split()).partition(". ")[0].removesuffix(".") + "."


def test_every_command_is_in_one_section_and_the_recommended_path_comes_first():
    listed = [each.name for commands in main.tasks.values() for each in commands]
    assert sorted(listed) == sorted(main.commands)
    assert re.findall(r"^  ([a-z][a-z-]+)  ", help_of(()), re.MULTILINE) == listed
    assert listed[:6] == ["check", "init", "daemon", "invite", "serve", "route"]


@those(lambda command: isinstance(command, click.Group))
def test_every_summary_is_whole_and_on_one_line(path):
    lines = [line.split(maxsplit=1) for line in help_of(path).splitlines() if len(line) <= WIDTH]
    summaries = {name: summary(each) for name, each in COMMANDS[path].commands.items()}
    assert [name for name, text in summaries.items() if [name, text] not in lines] == []
    completed = ShellComplete(main, {}, "patchswarm", "_COMPLETE").get_completions(list(path), "")
    assert {each.value: each.help for each in completed} == summaries


@those(lambda command: len(own_flags(command)) > MAX_UNSECTIONED)
def test_every_option_of_a_long_command_is_in_one_section(path):
    command = COMMANDS[path]
    assert isinstance(command, sections.Command)
    assert command.example
    listed = " ".join(command.sections.values()).split()
    assert sorted(listed) == sorted(own_flags(command))
    shown = re.findall(r"^  (?:-\w, )?(--[\w-]+)", help_of(path).partition("\nCommon options:\n")[2], re.MULTILINE)
    assert [flag for flag in shown if flag not in GENERAL] == listed


@those(lambda command: getattr(command, "example", ""))
def test_an_example_is_shown_as_it_is_written_and_parses(path):
    example = COMMANDS[path].example
    assert all(f"\n  {line}\n" in help_of(path) and len(line) <= WIDTH - 2 for line in example.splitlines())
    lines = [shlex.split(line.removesuffix("&"), comments=True) for line in example.replace("\\\n", "").splitlines()]
    for program, name, *arguments in filter(None, lines):
        assert (program, main.commands[name].make_context(name, arguments).args) == ("patchswarm", [])


def test_the_reference_names_every_flag_under_its_command():
    page = reference_pages.pages()["commands.md"]
    parts = dict(re.findall(r"^#+ patchswarm ([^\n]+)\n(.*?)(?=^#|\Z)", page, re.MULTILINE | re.DOTALL))
    assert list(parts) == [" ".join(path) for path in COMMANDS if path]
    for name, text in parts.items():
        spans = " ".join(re.findall(r"`(-[^`]+)`", text)).replace(",", " ").split()
        options = [each for each in COMMANDS[tuple(name.split())].params if isinstance(each, click.Option)]
        assert [each.opts[0] for each in options if not each.hidden and each.opts[0] not in spans] == [], name
