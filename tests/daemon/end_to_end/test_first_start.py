"""A real daemon starts without a kernel that its first version needs."""

import shutil

import pytest
from local_fleet.releases import ROOT, python_in
from support.checkpoints import model, stepped, write
from support.timing import wait_until

from patchswarm.daemon.runtime.compiler import all_variants

pytestmark = pytest.mark.extended

LACKING = "place_segments"


def install_without_one_kernel(folder):
    """Copy the package and all its compiled kernels but `LACKING`. Return the copy's `patchswarm` command."""
    sources_only = shutil.ignore_patterns("*.nb[ci]*", "*.pyc.*")
    for layer in ("protocol", "storage", "daemon"):
        shutil.copytree(ROOT / layer, folder / "patchswarm" / layer, ignore=sources_only)
    shutil.copy(ROOT / "__init__.py", folder / "patchswarm")
    for variant in all_variants():
        variant.load()
    left_out = shutil.ignore_patterns("*.pyc*", "*.tmp*", f"*.{LACKING}-*")  # other workers' temporary files vanish
    for package, cache in {(each.name.rsplit(".", 2)[0], each.cache.cache_path) for each in all_variants()}:
        shutil.copytree(cache, folder.joinpath(*package.split("."), "__pycache__"), ignore=left_out, dirs_exist_ok=True)
    python = ("env", "-u", "NUMBA_CACHE_DIR", f"XDG_CACHE_HOME={folder / 'cache'}", *python_in(folder))
    return *python, "-m", "patchswarm.daemon"


@pytest.mark.slow
def test_a_host_answers_first_and_compiles_only_what_it_lacks(own_fleet, stream, tmp_path, random):
    host = own_fleet.add("host", "us-east/a", start=False)
    host.use(install_without_one_kernel(tmp_path / "install"))
    host.start()
    host.command("status")
    tensors = model()
    own_fleet.publish(write(tmp_path / "1", tensors), stream)
    own_fleet.publish(write(tmp_path / "2", stepped(tensors, random)), stream)
    wait_until(lambda: "background compiling ended" in host.log.read_text())
    log = host.log.read_text().splitlines()
    assert '"ready"' in log[0]
    assert any('"kernels":1}' in line for line in log)
    assert all(LACKING in line for line in log if "waiting for a kernel" in line)
    assert not [line for line in log if '"level":"info"' not in line]
