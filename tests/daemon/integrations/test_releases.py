"""The line about an untested release, and the agreement of the table with the pins and the manual."""

import contextlib
import json
import re
import socket
import subprocess
import sys
from argparse import Namespace
from pathlib import Path

import pytest
from real_engines import newer
from real_engines.install import VERSIONS, InstallError

from patchswarm.daemon.integrations import releases

ROOT = Path(__file__).parents[3]


@pytest.fixture
def install(tmp_path, monkeypatch):
    def install(version, package="framework"):
        (tmp_path / package).mkdir()
        (tmp_path / package / "__init__.py").write_text("raise ImportError('moved')")
        (info := tmp_path / f"{package}-1.dist-info").mkdir()
        (info / "METADATA").write_text(f"Name: {package}\nVersion: {version}\n")
        monkeypatch.syspath_prepend(tmp_path)
        return info

    monkeypatch.setenv(releases.CHECKED, "")
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setitem(releases.TESTED, "framework", releases.Tested("F", ("1.20", "1.21"), ("abcdef0",)))
    return install


@pytest.fixture
def lines(monkeypatch, caplog):
    def lines():
        monkeypatch.setenv(releases.CHECKED, "")
        caplog.clear()
        for _ in range(2):
            releases.warn_if_untested("framework")
        return [
            each.removeprefix("patchswarm is tested with F 1.20 to 1.21, but this run uses ")
            for each in caplog.messages
        ]

    return lines


@pytest.mark.parametrize("version", ["1.20.0", "1.21.3", "1.21.0.post1"])
def test_a_tested_or_absent_release_passes(install, lines, version):
    assert not lines()
    install(version)
    assert not lines()


@pytest.mark.parametrize("version", ["1.3.0", "1.22.0", "1.21.0.dev0", "1.21.0rc1", "1.21.0+ours"])
def test_another_release_gets_one_line_on_one_rank(install, lines, monkeypatch, version):
    install(version)
    assert lines() == [version]
    monkeypatch.setenv("RANK", "1")
    assert not lines()


def test_code_from_git_is_judged_by_its_commit_and_tags(install, lines, tmp_path):
    def git(words):
        options = f"-C {tmp_path} -c user.name=a -c user.email=a@example.com {words}"
        return subprocess.check_output(["git", *options.split()], text=True)

    origin = install("1.21.0") / "direct_url.json"
    for commit, expected in (("12345678", ["commit 1234567"]), ("abcdef01", [])):
        origin.write_text(json.dumps({"vcs_info": {"commit_id": commit}}))
        assert lines() == expected
    git("init -q")
    git("commit --allow-empty -m first")
    assert lines() == [f"commit {git('rev-parse HEAD')[:7]}"]
    git("tag v1.21.0")
    assert not lines()


@pytest.mark.parametrize("hook", ["slime.publish_from_shards", "miles.data_source", "openrlhf.train_on_fleet"])
def test_the_line_comes_before_a_failing_import(install, head, load, caplog, hook):
    install("9.0", hook.partition(".")[0])
    args = Namespace(update_weight_mode="delta", sglang_router_ip=None)
    with socket.socket() as unused, pytest.raises(ImportError, match="moved"):  # noqa: PT012
        unused.bind(("127.0.0.1", 0))
        load(f"patchswarm.integrations.{hook}")(f"127.0.0.1:{unused.getsockname()[1]}" if "openrlhf" in hook else args)
    assert caplog.text.count("but this run uses 9.0") == 1


@pytest.mark.parametrize(
    "hook", ["trl.PatchswarmCallback", "trl_grpo.FleetGRPOTrainer", "trl_async.FleetAsyncGRPOTrainer"]
)
def test_trls_hooks_give_the_line(install, load, monkeypatch, caplog, hook):
    monkeypatch.setattr(releases, "_untested", lambda *_: "9.0")
    for name in ("trl", "patchswarm.daemon.integrations.trl_grpo", "patchswarm.daemon.integrations.trl_async"):
        monkeypatch.setitem(sys.modules, name, None)
    with contextlib.suppress(ImportError):
        load(f"patchswarm.integrations.{hook}")()
    assert caplog.messages == [f"patchswarm is tested with TRL {releases.TESTED['trl']}, but this run uses 9.0"]


@pytest.mark.parametrize("package", releases.TESTED)
def test_the_table_agrees_with_the_pins_and_the_manual(package):
    tested = releases.TESTED[package]
    cell = re.search(rf"\| \[{tested.name}\]\(\S+\) \| ([^|,]+)", (ROOT / "docs/integrations.md").read_text())[1]
    assert cell.strip() == str(tested)
    files = [ROOT / "scripts/constraints.txt", *ROOT.glob("scripts/environments/*.txt")]
    pins = re.findall(rf"^{package}==(\S+)", "\n".join(each.read_text() for each in files), re.MULTILINE)
    assert bool(pins) == bool(tested.releases)
    assert all(map(tested.includes, pins))
    assert not pins or any(map(releases.Tested("", tested.releases[-1:]).includes, pins))


def test_the_release_check_names_each_engine_and_framework_that_has_a_newer_release(monkeypatch):
    index = VERSIONS | {name: each.releases[-1] for name, each in releases.TESTED.items() if each.releases}
    index |= {"trl": f"{index['trl']}.7", "skyrl": f"{index['skyrl']}.post1", "verl": "0.100.0", "sglang": "99.0"}

    def pip(command, **_):
        release = index[command[-1]] if "--ignore-requires-python" in command else "0.1"
        return subprocess.CompletedProcess(command, 0, f"{command[-1]} ({release})\nAvailable versions: 0.1", "")

    monkeypatch.setattr(subprocess, "run", pip)
    assert list(newer.newer_releases()) == [
        f"sglang 99.0 is newer than the tested {VERSIONS['sglang']}",
        f"verl 0.100.0 is newer than the tested {releases.TESTED['verl'].releases[-1]}",
    ]
    monkeypatch.setattr(subprocess, "run", lambda command, **_: subprocess.CompletedProcess(command, 1, "", "offline"))
    with pytest.raises(InstallError, match="offline"):
        list(newer.newer_releases())
