"""Compare the manual's tables of kernels with the layout test's results, or rewrite them under $LAYOUTS_WRITE.

The page is the only record. It is parsed back into cells, so a run of some cases leaves the others as they are.
"""

import importlib
import itertools
import math
import os
import re
from pathlib import Path
from typing import NamedTuple

from real_engines.install import VERSIONS

from .cases import DENSE, FORMATS, GPUS, MOE, defaults

PAGE = Path(__file__).parents[3] / "docs/reference/kernels.md"
ENGINES = {"vllm": "vLLM", "sglang": "SGLang"}
BREAK = "<br>"
"""It separates the labels of neighboring rows that are shown as one, because their cells are equal."""


class Cell(NamedTuple):
    text: str = ""
    notes: tuple[str, ...] = ()


def check(engine, results):
    """Assert that the page has these `results`, which are keyed by the names of any of the engine's cases."""
    if not is_pinned(engine):
        return
    page, where = PAGE.read_text(), places(engine)
    old = read(engine)
    new = {place: _cell(case, results[case.name]) for place, case in where.items() if case.name in results}
    section = _section(engine, page)
    written = page[: section.start()] + _render(engine, where, old | new) + page[section.end() :]
    if os.environ.get("LAYOUTS_WRITE"):
        assert where.keys() <= (old | new).keys(), f"some cells have no result for this release; {remedy(engine)}"
        PAGE.write_text(written)
    elif written != page:
        changes = [f"{where[at].name}: {cell}, not {old.get(at)}" for at, cell in new.items() if old.get(at) != cell]
        subset = "LAYOUTS=REGEX limits that to some cases"
        raise AssertionError("\n".join([f"{PAGE.name} is out of date; {remedy(engine)}. {subset}.", *changes]))


def is_pinned(engine):
    """Return whether the tests run the release that the manual describes."""
    return not os.environ.get(f"PATCHSWARM_{engine.upper()}_RELEASE")


def remedy(engine):
    return f"run `LAYOUTS_WRITE=1 scripts/suites/engines {engine} -k test_layouts`"


def places(engine):
    """Return the cases that the page shows, by their table, row and GPU."""
    cases = importlib.import_module(f"{__package__}.{engine}_cases").CASES
    found = {
        ("Dense model" if case.family == DENSE else "MoE model", FORMATS[case.format], case.gpu): case
        for case in defaults(engine)
    }
    for case in cases:
        is_usual = case.family in {DENSE, MOE} or case.format == "mxfp4_stacked"
        if case.flags and case.format in FORMATS and is_usual and not case.dispatcher:
            found["With your own options", f"{FORMATS[case.format]}: `{case.flags}`", case.gpu] = case
    return found


def read(engine):
    """Return the page's cells by their table, row and GPU. There are none if it describes another release."""
    section, cells = _section(engine, PAGE.read_text())[0], {}
    if not section.startswith(f"{_heading(engine)}\n"):
        return cells
    notes = dict(re.findall(r"(?m)^(\d+)\. (.*)", section))
    for table in re.findall(r"(?m)(?:^\|.*\n)+", section):
        (title, *gpus), _, *rows = ([text.strip() for text in row[1:-1].split("|")] for row in table.splitlines())
        for labels, *row in rows:
            for gpu, (text, _, marks) in zip(gpus, (each.partition(" <sup>") for each in row), strict=True):
                if text:
                    cell = Cell(text, tuple(notes[n] for n in re.findall(r"\d+", marks)))
                    cells |= {(title, label, gpu.lower()): cell for label in labels.split(BREAK)}
    return cells


def _heading(engine):
    return f"## {ENGINES[engine]} {VERSIONS[engine]}"


def _section(engine, page):
    return re.search(rf"(?ms)^## {ENGINES[engine]}\b.*?(?=\n^## |\Z)", page)


def _cell(case, result):
    if "refused" in result:
        cause = re.split(r"(?<=[.;])\s|\n", re.sub(r"\w+Error: ", "", result["refused"]))[0].rstrip(".;:")
        return Cell("Refused", (f"Refused: `{cause.replace('`', '')}`",))
    if "error" in result or any(result[key] for key in ("differing", "mismatched")):
        return Cell("**Fails**")
    linear, experts = (" and ".join(result["kernels"][kind]) for kind in ("linear", "experts"))
    text = f"{experts}; dense {linear}" if case.flags and experts and linear not in {"", experts} else experts or linear
    if result["patched"] < 1:
        text += f", **{math.floor(result['patched'] * 100)}%**"
    notes = [f"Chosen by patchswarm: `{each}`" for each in result["chosen"]]
    return Cell(text, tuple(sorted(notes + [f"Imitated: {each}" for each in result["imitated"]])))


def _render(engine, where, cells):
    cells = {place: cells.get(place, Cell()) for place in where}
    notes = sorted({note for cell in cells.values() for note in cell.notes})

    def shown(place):
        text, own = cells.get(place, Cell())
        return f"{text} <sup>{', '.join(str(notes.index(note) + 1) for note in own)}</sup>" if own else text

    lines = [_heading(engine), ""]
    for title in dict.fromkeys(title for title, _, _ in cells):
        lines += [_row(title, *map(str.upper, GPUS)), "|---" * (len(GPUS) + 1) + "|"]
        labels = dict.fromkeys(label for table, label, _ in cells if table == title)
        rows = {label: [shown((title, label, gpu)) for gpu in GPUS] for label in labels}
        lines += [*(_row(BREAK.join(equal), *texts) for texts, equal in itertools.groupby(rows, rows.get)), ""]
    return "\n".join(lines + [f"{number}. {note}" for number, note in enumerate(notes, 1)]).rstrip() + "\n"


def _row(*texts):
    return f"| {' | '.join(texts)} |"
