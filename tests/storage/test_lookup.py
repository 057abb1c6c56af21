"""A file that is missing is reported as missing, and a disk that fails is reported as failing."""

import errno

import pytest
from support.system.failing_paths import fail

from patchswarm.storage import lookup
from patchswarm.storage.files import Files
from patchswarm.storage.slots.disk.state import STATE_NAME, stored_manifests

TESTS = (lookup.exists, lookup.is_file, lookup.is_dir, lookup.is_symlink)


@pytest.fixture
def tree(tmp_path):
    (tmp_path / "a/b").mkdir(parents=True)
    for name in ("a/state", "a/b/state", ".hidden"):
        (tmp_path / name).touch()
    for name, target in {"link": "a", "broken": "gone", "loop": "loop"}.items():
        (tmp_path / name).symlink_to(target)
    return tmp_path


@pytest.mark.parametrize("name", ["a", "a/state", "a/state/below", "link", "broken", "loop", "gone", "nul\0"])
def test_on_a_healthy_disk_a_path_is_what_pathlib_says(tree, name):
    assert [test(tree / name) for test in TESTS] == [getattr(tree / name, test.__name__)() for test in TESTS]


@pytest.mark.parametrize("pattern", ["*", "*/", "*/*", "*/state", "a/*/", ".h*", "a", "gone/*"])
def test_on_a_healthy_disk_a_pattern_matches_as_in_pathlib(tree, pattern):
    assert sorted(lookup.glob(tree, pattern)) == sorted(tree.glob(pattern))


def test_descendants_include_links_but_not_what_they_lead_to(tree):
    names = {str(path.relative_to(tree)) for path in lookup.descendants(tree)}
    assert names == {"a", "a/b", "a/state", "a/b/state", ".hidden", "link", "broken", "loop"}


@pytest.mark.parametrize("number", [errno.EIO, errno.EACCES, errno.ESTALE])
@pytest.mark.parametrize("test", TESTS)
def test_a_path_that_cannot_be_inspected_raises(tree, monkeypatch, test, number):
    fail(monkeypatch, "stat", tree / "a", number)
    with pytest.raises(OSError, match=f"Errno {number}"):
        test(tree / "a")


def test_a_pattern_skips_a_name_in_a_forbidden_folder(tree, monkeypatch):
    fail(monkeypatch, "stat", tree / "a/state", errno.EACCES)
    assert tree / "a/state" not in lookup.glob(tree, "*/state")


@pytest.mark.parametrize("listing", [lookup.descendants, lambda folder: lookup.glob(folder, "a/*/*")])
def test_a_listing_skips_a_forbidden_folder_but_raises_for_a_failing_one(tree, monkeypatch, listing):
    fail(monkeypatch, "scandir", tree / "a/b", errno.EACCES)
    assert tree / "a/b/state" not in listing(tree)
    fail(monkeypatch, "scandir", tree / "a/b")
    with pytest.raises(OSError, match="Input/output"):
        listing(tree)


@pytest.mark.parametrize(("call", "number"), [("scandir", errno.EIO), ("open", errno.EIO), ("open", errno.EACCES)])
def test_slots_that_cannot_be_read_do_not_count_as_absent(tmp_path, monkeypatch, call, number):
    (state := tmp_path / "v1" / STATE_NAME).parent.mkdir()
    state.write_bytes(b"damaged")
    assert stored_manifests(Files(), tmp_path) == set()
    fail(monkeypatch, call, state if call == "open" else tmp_path, number)
    with pytest.raises(OSError, match=f"Errno {number}"):
        stored_manifests(Files(), tmp_path)
