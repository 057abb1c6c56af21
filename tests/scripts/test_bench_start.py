"""A real daemon starts without a kernel that its first version needs. This is also the benchmark's tiny run."""

import shutil

import pytest
from benchmarks import first_start
from support.running import tiny_runs

from patchswarm.daemon.runtime.compiler import all_variants

pytestmark = pytest.mark.extended

LACKING = "place_segments"


def test_a_host_answers_first_and_compiles_only_what_it_lacks(tmp_path, monkeypatch):
    install, measure, log = first_start.fresh_install, first_start.measure, []
    left_out = shutil.ignore_patterns("*.pyc*", "*.tmp*", f"*.{LACKING}-*")  # other workers' temporary files vanish

    def install_all_but_one(folder):
        command = install(folder)
        for variant in all_variants():
            variant.load()
        for package, cache in {(each.name.rsplit(".", 2)[0], each.cache.cache_path) for each in all_variants()}:
            copy = folder.joinpath(*package.split("."), "__pycache__")
            shutil.copytree(cache, copy, ignore=left_out, dirs_exist_ok=True)
        return command

    def measure_and_keep_log(root, *arguments):
        figures = measure(root, *arguments)
        log.extend((root / "host.log").read_text().splitlines())
        return figures

    monkeypatch.setattr(first_start, "fresh_install", install_all_but_one)
    monkeypatch.setattr(first_start, "measure", measure_and_keep_log)
    found = tiny_runs.run("benchmarks.first_start", "--size 2 --steps 1", tmp_path / "figures.json")
    assert len(found["targets"]) == 3
    assert '"ready"' in log[0]
    assert any('"kernels":1}' in line for line in log)
    assert all(LACKING in line for line in log if "waiting for a kernel" in line)
    assert not [line for line in log if '"level":"info"' not in line]
