"""scripts/test_release chooses suites by the folders that changed, and its table leaves nothing out."""

import re
import subprocess

import pytest
from release_tier import ROOT, TABLE, Table, main

SMALL = """
[suites]
first = { run = "echo first >> ran" }
broken = { run = "exit 7" }
last = { run = "echo last >> ran" }
foreign = { run = "echo foreign >> ran", needs = ["A_CHECKOUT"] }

[folders]
"a/" = ["first", "tests/a"]
"a/deep/" = ["last", "tests/a/deep"]
"b/" = ["broken", "last"]
"c/" = ["foreign"]
"""


def write(root, path, text=""):
    (root / path).parent.mkdir(parents=True, exist_ok=True)
    (root / path).write_text(text)


def git(root, *words):
    subprocess.run(["git", "-C", root, "-c", "user.name=a", "-c", "user.email=a@example.com", *words], check=True)


@pytest.fixture
def checkout(tmp_path):
    write(tmp_path, TABLE, SMALL)
    write(tmp_path, ".gitignore", "ran")
    write(tmp_path, "scripts/test", '#!/bin/sh\necho "$@" >> ran\nexit "${TEST_EXIT:-0}"\n')
    (tmp_path / "scripts/test").chmod(0o755)
    for path in ("a/one.py", "b/two.py", "tests/a/deep/test_x.py", "tests/b/test_y.py", "tests/b/helper.py"):
        write(tmp_path, path, path)
    git(tmp_path, "init", "--quiet")
    git(tmp_path, "add", ".")
    git(tmp_path, "commit", "--quiet", "--message", "first")
    return tmp_path


def ran(checkout):
    return (checkout / "ran").read_text().splitlines() if (checkout / "ran").exists() else []


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        ("a/one.py", ["-m slow tests/a", "first"]),
        ("a/deep/new file é.py", ["-m slow tests/a", "first", "last"]),
        ("another/file.py", []),
        ("tests/b/test_y.py", ["-m slow tests/b/test_y.py"]),
        ("tests/b/helper.py", ["-m slow tests/b"]),
    ],
)
@pytest.mark.parametrize("is_committed", [False, True])
def test_a_change_runs_the_suites_of_its_folders(checkout, changed, expected, is_committed):
    write(checkout, changed, "changed")
    if is_committed:
        git(checkout, "add", ".")
        git(checkout, "commit", "--quiet", "--message", "second")
    assert main(["--since", "HEAD~1" if is_committed else "HEAD"], checkout) == 0
    assert ran(checkout) == expected


def test_a_moved_file_counts_at_both_places_and_a_deleted_test_is_not_run(checkout, capsys):
    git(checkout, "mv", "b/two.py", "a/two.py")
    git(checkout, "rm", "--quiet", "tests/b/test_y.py")
    assert main(["--since", "HEAD", "--list"], checkout) == 0
    listed = capsys.readouterr().out
    assert [line.split()[0] for line in listed.splitlines()] == ["slow", "first", "broken", "last"]
    assert "test_y" not in listed
    assert ran(checkout) == []


def test_named_suites_and_paths_add_to_those_of_a_change(checkout):
    assert main(["./a/"], checkout) == 0
    write(checkout, "a/one.py", "changed")
    assert main(["last", "--since", "HEAD"], checkout) == 0
    assert ran(checkout) == ["-m slow tests/a", "first", "-m slow tests/a", "first", "last"]


def test_a_failure_stops_no_later_suite_and_sets_the_exit_code(checkout, capsys):
    assert main([], checkout) == 1
    assert ran(checkout) == ["-m slow tests", "first", "last"]
    assert "broken: failed with exit code 7" in capsys.readouterr().out


def test_a_suite_that_cannot_run_is_no_success(checkout, capsys, monkeypatch):
    assert main(["foreign"], checkout) == 3
    assert "foreign: not run: set A_CHECKOUT" in capsys.readouterr().out
    monkeypatch.setenv("A_CHECKOUT", "here")
    assert main(["foreign"], checkout) == 0
    assert ran(checkout) == ["foreign"]


@pytest.mark.parametrize(("pytest_code", "code"), [(1, 1), (5, 0)])
def test_slow_tests_may_be_absent_but_may_not_fail(checkout, monkeypatch, pytest_code, code):
    monkeypatch.setenv("TEST_EXIT", str(pytest_code))
    assert main(["slow"], checkout) == code


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["frist"], "'frist' is neither"),
        (["/etc"], "'/etc' is neither"),
        (["--since", "nowhere"], "cannot compare with 'nowhere'"),
    ],
)
def test_a_wrong_name_is_refused(checkout, capsys, words, said):
    with pytest.raises(SystemExit, match="2"):
        main(words, checkout)
    assert said in capsys.readouterr().err
    assert ran(checkout) == []


def test_our_table_names_only_what_exists_and_gives_each_suite_a_folder():
    table = Table.load(ROOT)
    entries = {each for row in table.folders.values() for each in row}
    assert [start for start in table.folders if not any(ROOT.glob(f"{start}*"))] == []
    assert [each for each in entries - table.suites.keys() if not (ROOT / each).is_dir()] == []
    assert table.suites.keys() <= entries


def test_every_package_has_later_tests_and_every_suite_is_in_a_tier():
    table = Table.load(ROOT)
    packages = [
        path.relative_to(ROOT)
        for layer in ("protocol", "storage", "daemon/*")
        for path in ROOT.glob(f"{layer}/__init__.py")
    ]
    assert [path for path in packages if not table.entries_for([str(path)])] == []
    commands = " ".join(each.run for each in table.suites.values())
    scripts = [path.relative_to(ROOT) for path in (ROOT / "scripts/suites").iterdir() if not path.suffix]
    slow_tests = (ROOT / "tests/scripts/test_e2e_engine.py").read_text()
    assert [path for path in scripts if f"{path}" not in commands + slow_tests] == []


def test_a_change_to_a_suites_script_or_to_a_test_that_only_it_runs_selects_it():
    table = Table.load(ROOT)
    assert table.entries_for(["scripts/suites/verl"]) >= {"verl", "verl-megatron", "openrlhf"}
    gated = [
        path
        for path in (ROOT / "tests").rglob("test_*.py")
        if re.search(r"(run|by|for) '?scripts/suites/", path.read_text())
    ]
    files = [str(path.relative_to(ROOT)) for path in gated if path.name != "test_release_tier.py"]
    assert len(files) > 12
    assert [each for each in files if table.entries_for([each]).isdisjoint(table.suites)] == []


def test_the_suites_name_only_tests_that_exist():
    text = "\n".join(path.read_text() for path in (ROOT / "scripts/suites").iterdir())
    patterns = re.findall(r"(?<![\w/])tests/[\w/{},]+\.py", text)
    named = subprocess.check_output(["bash", "-c", f"echo {' '.join(patterns)}"], text=True).split()
    assert len(named) > 15
    assert [path for path in named if not (ROOT / path).exists()] == []
