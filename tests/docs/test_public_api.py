"""The public API is what `patchswarm.__all__` and its reference page say, and nothing that users need is left out."""

import dataclasses
import inspect
import re
import runpy
import subprocess
import sys
import typing

import msgspec

import patchswarm
from patchswarm.daemon.ipc.errors import PROBLEMS
from patchswarm.daemon.ipc.fleet import Turn
from patchswarm.protocol.wire.manifest import CheckResult
from patchswarm.protocol.wire.reports import SettingsReport, UpdateCall

from .markdown import ROOT, pages

PAGE = (ROOT / "docs" / "reference" / "python-api.md").read_text()
PUBLIC = {name: getattr(patchswarm, name) for name in patchswarm.__all__}


def rows(start, end=None):
    """Return the code spans of each cell, for each table row between two headings."""
    text = PAGE[PAGE.index(start) : PAGE.index(end) if end else None]
    return [
        [re.findall(r"`(.+?)`", cell) for cell in row.split("|")]
        for row in re.findall(r"^\| (`.*)", text, re.MULTILINE)
    ]


def first_column(start, end):
    return sorted(name for row in rows(start, end) for name in row[0])


def test_the_page_lists_every_public_name_once():
    assert first_column("## Public names", "### Framework hooks") == sorted(PUBLIC)


def test_the_page_lists_every_method_of_the_client():
    methods = [name for name in dir(patchswarm.Client) if not name.startswith("_")]
    assert first_column("## Client methods", "## Public names") == methods


def test_the_page_lists_every_hook():
    files = (ROOT / "daemon/integrations/public").glob("[a-z]*.py")
    declared = {f"patchswarm.integrations.{file.stem}": runpy.run_path(file)["__all__"] for file in files}
    assert {row[0][0]: sorted(row[1]) for row in rows("### Framework hooks")} == declared


def test_type_checkers_are_shown_the_same_objects():
    source = (ROOT / "__init__.py").read_text().partition("if TYPE_CHECKING:")[2].partition("\nelse:")[0]
    shown = {"__package__": "patchswarm"}
    exec(f"if True:{source}", shown)
    assert {name: value for name, value in shown.items() if not name.startswith("__")} == PUBLIC


def test_every_error_that_a_page_names_or_the_daemon_reports_is_public():
    layers = (path for layer in ("daemon", "storage", "protocol") for path in (ROOT / layer).rglob("*.py"))
    ours = {name for path in layers for name in re.findall(r"^class (\w+Error)\b", path.read_text(), re.MULTILINE)}
    named = {name for page in pages() for name in re.findall(r"\w+Error\b", page.path.read_text())}
    assert (named & ours) - PUBLIC.keys() == set()
    assert set(PROBLEMS.values()) <= set(PUBLIC.values())


def test_the_base_class_catches_every_error_of_the_api():
    errors = {each for each in PUBLIC.values() if inspect.isclass(each) and issubclass(each, Exception)}
    others = {each for each in errors if not issubclass(each, patchswarm.LocalError)}
    assert others == {patchswarm.CodecError, patchswarm.BaseMismatchError}


def test_every_type_that_the_api_returns_is_public():
    def classes(hint):
        return {hint}.union(*map(classes, typing.get_args(hint))) if isinstance(hint, typing.Hashable) else set()

    def results(value):
        if inspect.isclass(value):
            if issubclass(value, msgspec.Struct) or dataclasses.is_dataclass(value):
                yield from typing.get_type_hints(value).values()
            for name, member in inspect.getmembers(value):
                if not name.startswith("_") and inspect.isfunction(member := getattr(member, "fget", member)):
                    yield from results(member)
        elif not isinstance(returned := value.__annotations__.get("return", "None"), str):
            yield returned
        elif "torch" not in returned:
            yield eval(returned, vars(sys.modules[value.__module__]) | PUBLIC)

    found = set().union(*(classes(hint) for value in PUBLIC.values() for hint in results(value)))
    ours = {each for each in found if inspect.isclass(each) and each.__module__.startswith("patchswarm")}
    assert patchswarm.FleetGateway in ours
    sent = {Turn, CheckResult, SettingsReport, UpdateCall}
    assert ours - set(PUBLIC.values()) == sent, "gateways send them; no call returns them"


def test_names_load_on_first_use():
    program = """
import sys, patchswarm
loaded = {name for name in sys.modules if name.startswith("patchswarm.")}
assert loaded <= {f"patchswarm.daemon{end}" for end in ("", ".compat", ".compat.aliases", ".compat.renamed")}, loaded
from patchswarm import BadInputError, Client, FleetStatus, ShardedPublishError
assert not {"aiohttp", "numpy"} & set(sys.modules)
from patchswarm import *
assert not {"numba", "torch"} & set(sys.modules)
"""
    subprocess.run([sys.executable, "-P", "-Werror", "-c", program], check=True)
