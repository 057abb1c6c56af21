"""Arrange long help texts by task: the commands of `patchswarm`, and the options of its larger commands."""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from typing import Any, Final

import click

GENERAL: Final = "General"
"""The title of the last section, which has the options that no other section names."""


class Command(click.Command):
    """A command whose help has an example, and lists its options in sections.

    `sections` maps each title to flags, separated by spaces, in the order in which they are listed.
    """

    def __init__(self, *args: Any, example: str = "", sections: Mapping[str, str] | None = None, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.example = inspect.cleandoc(example)
        self.sections = sections or {}

    def format_help_text(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the description and the example, whose lines are not wrapped."""
        super().format_help_text(ctx, formatter)
        if self.example:
            with formatter.section("Example"):
                formatter.write_text(f"\b\n{self.example}")

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write each section of options."""
        for title, options in option_sections(self, ctx).items():
            with formatter.section(title):
                formatter.write_dl([record for each in options if (record := each.get_help_record(ctx))])


class Group(Command, click.Group):
    """A group whose help lists its commands in sections."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.tasks: dict[str, tuple[click.Command, ...]] = {}

    def add_section(self, title: str, *commands: click.Command) -> None:
        """Add commands, to be listed under `title` in this order."""
        self.tasks[title] = commands
        for command in commands:
            self.add_command(command)
            _keep_summaries_whole(command)

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write each section of commands, and then the options."""
        width = max(map(len, self.commands))
        for title, commands in self.tasks.items():
            with formatter.section(title):
                formatter.write_dl([(f"{each.name:{width}}", each.get_short_help_str()) for each in commands])
        super().format_options(ctx, formatter)


def option_sections(command: click.Command, ctx: click.Context) -> dict[str, list[click.Option]]:
    """Return any command's visible options by the title of their section."""
    left = {
        each.opts[0]: each for each in command.get_params(ctx) if isinstance(each, click.Option) and not each.hidden
    }
    named = command.sections if isinstance(command, Command) else {}
    found = {title: [left.pop(flag) for flag in flags.split()] for title, flags in named.items()}
    return found | {GENERAL if named else "Options": list(left.values())}


def _keep_summaries_whole(command: click.Command) -> None:
    """Make the first sentence the summary. Left to itself, click cuts it off in lists and in shell completion."""
    command.short_help = command.get_short_help_str(limit=1000)
    for each in command.commands.values() if isinstance(command, click.Group) else ():
        _keep_summaries_whole(each)
