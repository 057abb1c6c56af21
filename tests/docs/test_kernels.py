"""The manual's tables of kernels describe the pinned engines, and follow the layout test's results."""

import pytest
from engines.layouts import table
from engines.layouts.cases import Case

CASE = Case("sglang", "int4", "h100")
RESULT = {"kernels": {"linear": ["Old"], "experts": ["New"]}, "patched": 0.989, "differing": [], "mismatched": []}
RESULTS = {CASE.name: RESULT | {"chosen": ["--a b"], "imitated": ["A shuffle"]}}


@pytest.fixture
def page(tmp_path, monkeypatch):
    (copy := tmp_path / "kernels.md").write_text(table.PAGE.read_text())
    monkeypatch.setattr(table, "PAGE", copy)
    monkeypatch.delenv("LAYOUTS_WRITE", raising=False)
    return copy


@pytest.mark.parametrize("engine", list(filter(table.is_pinned, table.ENGINES)))
def test_every_cell_has_a_result_of_the_pinned_release(engine):
    cells = table.read(engine)
    assert cells.keys() == table.places(engine).keys(), f"the release or its cases changed; {table.remedy(engine)}"
    assert [place for place, cell in cells.items() if "Fails" in cell.text] == []


def test_a_changed_cell_fails_until_it_is_rewritten_and_the_others_stay(page, monkeypatch):
    before = {engine: table.read(engine) for engine in table.ENGINES}
    with pytest.raises(AssertionError, match=rf"LAYOUTS_WRITE=1 .*\n{CASE.name}: .*New.*, not .*Marlin"):
        table.check("sglang", RESULTS)
    with monkeypatch.context() as writing:
        writing.setenv("LAYOUTS_WRITE", "1")
        table.check("sglang", RESULTS)
    table.check("sglang", RESULTS)
    place = next(place for place, case in table.places("sglang").items() if case == CASE)
    before["sglang"][place] = "New, **98%**", ("Chosen by patchswarm: `--a b`", "Imitated: A shuffle")
    assert {engine: table.read(engine) for engine in table.ENGINES} == before


def test_a_new_release_keeps_no_cell_of_the_old_one(page, monkeypatch):
    before = page.read_text()
    monkeypatch.setitem(table.VERSIONS, "sglang", "99.0")
    monkeypatch.setenv("LAYOUTS_WRITE", "1")
    with pytest.raises(AssertionError, match="some cells have no result for this release"):
        table.check("sglang", RESULTS)
    assert (table.read("sglang"), page.read_text()) == ({}, before)
