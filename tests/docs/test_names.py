"""The files and modules that pages, docstrings and comments name exist, so that a move cannot leave a dead pointer."""

import ast
import re
from pathlib import PurePosixPath

import pytest
import yaml

from patchswarm.daemon.config.schema import Config

from .markdown import ROOT, Page, pages

LAYERS = ("daemon", "storage", "protocol")
FILES = [
    path.relative_to(ROOT)
    for folder in (*LAYERS, "scripts", "tests", "docs")
    for path in sorted((ROOT / folder).rglob("*"))
    if "__pycache__" not in path.parts
]
SOURCES = [path for path in FILES if path.suffix == ".py" and path.parts[0] != "tests"]

FOREIGN = (
    *("data.", "docs/en/", "miles/", "net.ipv4.", "openrlhf/", "sglang/", "train.py", "train_async.py", "trainer.v1."),
    *("vllm/entrypoints/", "vllm.general_plugins", "cluster.local"),
)
"""The beginnings of names that look like ours, but belong to another project or to the reader."""

SUFFIXES = {"env", "md", "py", "sbatch", "signed", "sqlite", "withdrawn", "yaml"}
"""A dotted name with such an ending is a file's."""


def endings(parts):
    return (parts[start:] for start in range(len(parts)))


PATHS = {ending for path in FILES for ending in endings(path.parts)} | {(path.name,) for path in ROOT.iterdir()}
"""A text may leave out a path's leading folders."""

MODULES: dict[tuple[str, ...], list[PurePosixPath]] = {}
for _path in SOURCES:
    for _ending in endings(_path.parent.parts if _path.stem == "__init__" else _path.with_suffix("").parts):
        MODULES.setdefault(_ending, []).append(_path)

PACKAGES = {path.parent.name for path in SOURCES if path.stem == "__init__"}
CHART_VALUES = yaml.safe_load((ROOT / "scripts/deploy/helm/patchswarm/values.yaml").read_text())


def is_defined(dotted):
    """Return whether a dotted name is a configuration key, a chart value, a module, or a name in a module."""
    parts = tuple(dotted.split("."))
    if parts[1] in getattr(getattr(Config(), parts[0], None), "__struct_fields__", ()):
        return True
    if parts[1] in CHART_VALUES.get(parts[0], ()):
        return True
    count = max(count for count in range(1, len(parts) + 1) if parts[:count] in MODULES)
    return count == len(parts) or any(
        re.search(rf"\b{parts[count]}\b", (ROOT / path).read_text()) for path in MODULES[parts[:count]]
    )


def dead_names(text):
    """Return the paths and the dotted module names in a text that name nothing."""
    paths = re.findall(
        r"(?<![\w/.*-])((?:[\w-]+/)*\w+\.(?:py|md)|(?:daemon|storage|protocol|scripts|tests|docs)/[\w/.-]*\w)\b(?![*{])",
        text,
    )
    dead = [path for path in paths if PurePosixPath(path).parts not in PATHS]
    for name in re.findall(r"`(\w+(?:\.\w+)+)`", text):
        first, *_, last = name.split(".")
        is_ours = first in PACKAGES or (first.startswith("_") and not first.startswith("__"))
        if is_ours and last not in SUFFIXES and ((first,) not in MODULES or not is_defined(name)):
            dead.append(name)
    return [name for name in dead if not name.startswith(FOREIGN)]


def statements(node):
    """Do as `ast.walk`, but skip expressions, which are most of a tree."""
    yield node
    for field in ("body", "handlers", "cases", "orelse", "finalbody"):
        for child in getattr(node, field, ()):
            yield from statements(child)


def prose_of(source):
    """Return a module's docstrings, including those of attributes, and its comments."""
    strings = [
        node.value.value
        for node in statements(ast.parse(source))
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant) and isinstance(node.value.value, str)
    ]
    return "\n".join([*strings, *re.findall(r"(?:^|  )# (.*)", source, re.MULTILINE)])


@pytest.mark.parametrize("page", [page for page in pages() if page.name != "CHANGELOG.md"], ids=lambda page: page.name)
def test_a_page_names_only_files_and_modules_that_exist(page):
    assert dead_names(page.prose) == []


@pytest.mark.extended
def test_the_source_names_only_files_and_modules_that_exist():
    found = {str(path): dead_names(prose_of((ROOT / path).read_text())) for path in SOURCES}
    assert {path: names for path, names in found.items() if names} == {}


def test_the_architecture_page_lists_every_package():
    spans = Page("docs/internals/architecture.md").spans()
    packages = {path.parent.parts for path in SOURCES if path.stem == "__init__" and path.parts[0] in LAYERS}
    assert {"/".join(parts) for parts in packages if len(parts) == 2} - set(spans) == set()


@pytest.mark.parametrize(
    "name", ["codec/_job.py", "_keeper.py", "daemon/making", "trainer._wire", "protocol.codec.encoder", "_job.run"]
)
def test_a_dead_name_is_found(name):
    assert dead_names(prose_of(f'"""See `{name}`."""')) == [name]
    assert dead_names(prose_of(f"x = 1  # as in `{name}`")) == [name]
