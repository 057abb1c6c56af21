"""No tensor is dropped, renamed, reshaped or cast without the user's consent, and a retry is told from a new step."""

import numpy as np
import pytest

from patchswarm.daemon.trainer.errors import LayoutChangedError
from patchswarm.daemon.trainer.fingerprint import fingerprint
from patchswarm.daemon.trainer.layout_check import check_layout, is_same_layout, known_of
from patchswarm.daemon.trainer.tensors.arrays import Spec

BEFORE = {"a": Spec("F32", (2, 3), 24, 4), "b": Spec("BF16", (4,), 8, 2)}


@pytest.mark.parametrize(
    ("change", "allowed_by"),
    [
        ({"b": None}, "omitted"),
        ({"c": BEFORE["b"]}, "omitted"),
        ({"b": None, "c": BEFORE["b"]}, "omitted"),
        ({"a": None}, ""),
        ({"a": Spec("F32", (3, 2), 24, 4)}, ""),
        ({"a": Spec("BF16", (2, 3), 12, 2)}, "narrowing"),
        ({"a": Spec("F16", (2, 3), 12, 2)}, "narrowing"),
        ({"a": Spec("BF16", (3, 2), 12, 2)}, ""),
        ({"a": Spec("F8_E4M3", (2, 3), 6, 1)}, ""),
        ({"b": Spec("F16", (4,), 8, 2)}, ""),
        ({"b": Spec("F32", (4,), 16, 4)}, ""),
    ],
)
def test_each_change_of_the_layout_is_refused_unless_its_own_option_allows_it(change, allowed_by):
    known, specs = known_of(BEFORE), {name: spec for name, spec in (BEFORE | change).items() if spec}
    assert (is_same_layout(known, BEFORE), is_same_layout(known, specs)) == (True, False)
    for options in {}, {"omitted": {"b", "c"}}, {"narrowing": True}:
        if allowed_by in options:
            check_layout("s", known, specs, **options)
        else:
            with pytest.raises(LayoutChangedError):
                check_layout("s", known, specs, **options)


def test_every_element_counts_in_a_fingerprint():
    rows = np.concatenate([np.zeros((1, 6), np.float32), np.eye(6, dtype=np.float32)])
    prints = [fingerprint({"a": row[:3], "b": row[3:]}) for row in (*rows, rows[0].copy())]
    assert (len(set(prints)), prints[0]) == (7, prints[-1])
    assert fingerprint({"a": rows, "b": object()}) is None
