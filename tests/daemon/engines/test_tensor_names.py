"""Which tensor names an engine without the plugin may be given."""

import pytest

from patchswarm.daemon.engines.tensor_names import find_problem, model_folder

BASE = {"a": [2], "b": [3]}


@pytest.mark.parametrize(
    ("version", "base", "loaded", "problem"),
    [
        (BASE | {"value_head": [1]}, BASE, BASE, None),
        ({"a": [2]}, BASE, {"a": [2]}, None),
        ({"a": [2]}, BASE, BASE, "lacks 'b', which"),
        ({"a": [2], "c": [3]}, {}, BASE, "'c' and lacks 'b'"),
        ({"a": [2], "b": [4]}, BASE, {}, "has shape [4]"),
        ({"layers.0._orig_mod.a": [2]}, {}, {}, "training wrapper"),
        ({"module.a": [2]}, {}, {}, "training wrapper"),
    ],
)
def test_only_names_that_would_leave_stale_weights_are_refused(version, base, loaded, problem):
    found = find_problem(version, base, loaded)
    assert found is None if problem is None else problem in found


def test_a_repository_name_is_found_in_the_hub_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HUB_CACHE", str(tmp_path))
    (tmp_path / "models--org--name/refs").mkdir(parents=True)
    (tmp_path / "models--org--name/refs/main").write_text("abc")
    assert model_folder("org/name") == tmp_path / "models--org--name/snapshots/abc"
    assert model_folder(str(tmp_path)) == tmp_path
