"""What the pages say of the daemon is what it says and has: its endpoints, and the messages that people look up."""

import errno
import os
import re

import pytest

from patchswarm.daemon.cli.app import main
from patchswarm.daemon.node.api.server import endpoints

from .markdown import ROOT, Page, pages

SOURCE = re.sub(r'"\s*f?"', "", "".join(path.read_text() for path in sorted((ROOT / "daemon").rglob("*.py"))))
"""The daemon's source, string literals over several lines joined."""


@pytest.mark.parametrize("endpoint", endpoints(None, None), ids=lambda endpoint: f"{endpoint.method} {endpoint.path}")
def test_an_endpoint_has_its_line(endpoint):
    text = "".join(Page(f"docs/reference/{name}.md").path.read_text() for name in ("http-api", "operations"))
    path = re.sub(r":[^}]*}", "}", endpoint.path)
    assert re.search(re.escape(path.removeprefix("/v1/streams/{stream}") or path) + r"[`?, ]", text)


@pytest.mark.parametrize("name", sorted(main.commands))
def test_a_command_is_on_some_page(name):
    assert any(re.search(rf"patchswarm {name}\b", page.path.read_text()) for page in pages()), name


def headline_figures():
    """The figures, with their units, on the README's first screen and in its table of measurements."""
    first, *sections = Page("README.md").path.read_text().split("\n## ")
    (table,) = (section for section in sections if section.startswith("Measured"))
    return re.findall(r"\b\d[\d.,]* (?:s|[kMG]i?B)\b", first + table)


def test_every_headline_figure_stands_on_the_benchmarks_page():
    figures, page = headline_figures(), (ROOT / "docs/internals/benchmarks.md").read_text()
    assert len(figures) > 5
    assert [each for each in figures if not re.search(rf"(?<![\d.,]){re.escape(each)}\b", page)] == []


def messages():
    """The messages in the first column of the troubleshooting page's first table."""
    table = Page("docs/troubleshooting.md").path.read_text().partition("## Symptoms")[0]
    for row in table.splitlines():
        if row.startswith("| "):
            yield from (span for span in re.findall(r"`([^`]+)`", row.split(" | ")[0]) if " " in span)


@pytest.mark.parametrize("message", [*messages()])
def test_a_message_that_the_manual_explains_is_one_that_is_given(message):
    assert message in SOURCE or message == os.strerror(errno.ECONNREFUSED)


def test_there_are_messages():
    assert len([*messages()]) > 5
