"""What is installed: every module of the house and nothing beside it, from a clean copy, next to whatever is there."""

import re
import shutil
import subprocess
import sys
import sysconfig
import tomllib
import venv
import zipfile
from pathlib import Path

import pytest

import patchswarm

ROOT = Path(__file__).parents[2]
CONTAINERFILE = (ROOT / "scripts/deploy/container/Containerfile").read_text()
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
PUBLIC = "daemon/integrations/public"
FLOORS = ("daemon", "protocol", "storage")


def modules():
    """Every Python file of the three floors, as it lies in an installation."""
    files = [path for floor in FLOORS for path in (ROOT / floor).rglob("*.py")] + list(ROOT.glob("*.py"))
    return {f"patchswarm/{path.relative_to(ROOT)}".replace(PUBLIC, "integrations") for path in files}


def copied():
    """(source, destination) of what the Containerfile copies from this repository."""
    for line in re.findall(r"^COPY (?!--from)(.+)$", CONTAINERFILE, re.MULTILINE):
        *sources, destination = line.split()
        for source in sources:
            yield source, Path(source).name if destination == "./" else destination


def pip(*arguments):
    done = subprocess.run(
        [sys.executable, "-m", "pip", "--disable-pip-version-check", *map(str, arguments)],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done


@pytest.fixture(scope="module")
def wheel(tmp_path_factory):
    """The wheel that is built from nothing but what the Containerfile copies."""
    source, out = tmp_path_factory.mktemp("source"), tmp_path_factory.mktemp("wheel")
    for name, destination in copied():
        if (ROOT / name).is_dir():
            shutil.copytree(ROOT / name, source / destination, ignore=shutil.ignore_patterns("__pycache__"))
        else:
            shutil.copy(ROOT / name, source / destination)
    pip("wheel", "--quiet", "--no-deps", "--no-build-isolation", "--wheel-dir", out, source)
    (made,) = out.glob("*.whl")
    return made


def test_every_package_is_named_where_it_is_installed_from():
    files = [path for floor in FLOORS for path in (ROOT / floor).rglob("__init__.py")]
    house = {f"patchswarm.{'.'.join(path.parent.relative_to(ROOT).parts)}" for path in files}
    house.remove(f"patchswarm.{PUBLIC.replace('/', '.')}")
    assert set(PROJECT["tool"]["setuptools"]["packages"]) == house | {"patchswarm", "patchswarm.integrations"}
    folders = PROJECT["tool"]["setuptools"]["package-dir"]
    assert folders == {"patchswarm": ".", "patchswarm.integrations": PUBLIC}


def test_extras_are_those_that_the_docs_name():
    assert set(PROJECT["project"]["optional-dependencies"]) == {"torch", "quantize", "mirror", "plot", "dev"}


@pytest.mark.extended
def test_the_wheel_holds_every_module_and_nothing_outside_its_own_name(wheel):
    names = set(zipfile.ZipFile(wheel).namelist())
    assert {name for name in names if name.endswith(".py")} == modules()
    assert {name.partition("/")[0] for name in names} == {
        "patchswarm",
        f"patchswarm-{wheel.name.split('-')[1]}.dist-info",
    }
    assert {f"patchswarm/{floor}/py.typed" for floor in FLOORS} | {"patchswarm/py.typed"} <= names
    assert "patchswarm/daemon/node/api/page.html" in names
    assert any(name.endswith("licenses/LICENSE") for name in names)


@pytest.mark.extended
def test_the_wheel_says_what_it_is(wheel):
    with zipfile.ZipFile(wheel) as archive:
        (name,) = (each for each in archive.namelist() if each.endswith(".dist-info/METADATA"))
        text = archive.read(name).decode()
        (points,) = (each for each in archive.namelist() if each.endswith("entry_points.txt"))
        assert "patchswarm = patchswarm.daemon.cli:main" in archive.read(points).decode()
    assert "License-Expression: Apache-2.0" in text
    assert "Requires-Python: >=3.11" in text
    assert "Provides-Extra: mirror" in text


def test_the_package_reports_the_version_of_its_wheel(wheel):
    assert patchswarm.__version__ == wheel.name.split("-")[1]


@pytest.fixture
def installed(wheel, tmp_path):
    """The Python of an environment that has the wheel and nothing else."""
    venv.create(tmp_path / "env", with_pip=False)
    zipfile.ZipFile(wheel).extractall(next(tmp_path.glob("env/lib/*/site-packages")))
    return tmp_path / "env/bin/python"


@pytest.mark.extended
def test_the_installed_hooks_are_files_that_give_the_same_objects(installed):
    program = (
        "import patchswarm.daemon.integrations.slime as code, patchswarm.integrations.slime as public\n"
        "assert public.publish_weights is code.publish_weights and public.settings_of is code.settings_of\n"
        "print(public.__file__)"
    )
    environment = {"PYTHONPATH": sysconfig.get_path("purelib")}
    done = subprocess.run([installed, "-PWerror", "-c", program], env=environment, capture_output=True, check=True)
    assert done.stdout.strip().endswith(b"site-packages/patchswarm/integrations/slime.py")


USER_PROGRAM = """\
import patchswarm
from patchswarm.integrations import miles, openrlhf, slime, verl
from patchswarm.integrations.trl import PatchswarmCallback

hooks = miles.publish_weights, openrlhf.publish_updates, verl.PatchswarmCheckpointEngine
try:
    version: patchswarm.VersionInfo = patchswarm.Client().version("qwen")
except patchswarm.LocalError as error:
    remedy: str = error.remedy
PatchswarmCallback("policy", every_steps="one")
slime.wait_for_weights("/deltas")
patchswarm.Clint()
"""


@pytest.mark.extended
def test_a_type_checker_sees_the_installed_api_and_its_hooks(installed, tmp_path):
    (tmp_path / "program.py").write_text(USER_PROGRAM)
    mypy = [sys.executable, "-m", "mypy", "--strict", "--python-executable", installed, "program.py"]
    said = subprocess.run(mypy, cwd=tmp_path, capture_output=True, text=True, check=False).stdout
    found = re.findall(r"^program.py:(\d+): error: .*\[(.+)\]$", said, re.MULTILINE)
    assert found == [("10", "arg-type"), ("11", "call-arg"), ("12", "attr-defined")], said


@pytest.mark.slow
def test_it_installs_beside_python_daemon_and_both_work(wheel, tmp_path):
    """PyPI's python-daemon is the import package `daemon`. Needs the package index."""
    venv.create(tmp_path / "env", with_pip=False)
    python = tmp_path / "env/bin/python"
    try:
        pip("--python", python, "install", "--quiet", "python-daemon")
    except AssertionError as error:
        pytest.skip(f"python-daemon is not to be had here: {error}")
    pip("--python", python, "install", "--quiet", "--no-deps", wheel)
    # Everything else that patchswarm needs is taken from this environment: its own installation is not on that path.
    program = (
        "import daemon, patchswarm.daemon.cli, patchswarm.storage.chunk_store\n"
        "assert daemon.DaemonContext and patchswarm.daemon.cli.main\n"
        "print(daemon.__file__, patchswarm.daemon.__file__, sep='\\n')"
    )
    said = subprocess.run(
        [python, "-P", "-c", program],
        env={"PYTHONPATH": sysconfig.get_path("purelib")},
        capture_output=True,
        text=True,
        check=True,
    ).stdout.split()
    assert [Path(path).is_relative_to(tmp_path / "env") for path in said] == [True, True]
    assert Path(said[0]).parts[-2:] == ("daemon", "__init__.py")
    shown = subprocess.run(
        [tmp_path / "env/bin/patchswarm", "--help"],
        env={"PYTHONPATH": sysconfig.get_path("purelib")},
        capture_output=True,
        text=True,
        check=True,
    ).stdout
    assert "publish" in shown
