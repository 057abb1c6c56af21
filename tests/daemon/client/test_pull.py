"""`pull` fills an existing directory in place."""

import fcntl
import os
import subprocess

import pytest
from daemon.conftest import fleet_of
from local_fleet import COMMAND
from support.checkpoints import files_of, model, write

from patchswarm.daemon.errors import BadInputError

pytestmark = pytest.mark.extended


@pytest.fixture(scope="module")
def fleet(request):
    with fleet_of(request, {}) as head_alone:
        yield head_alone


@pytest.fixture
def source(fleet, stream, tmp_path):
    directory = write(tmp_path / "model", model(layers=1), shards=2)
    fleet.head.client.publish(directory, stream=stream)
    return directory


@pytest.fixture
def out(tmp_path):
    (tmp_path / "out").mkdir(mode=0o750)
    return tmp_path / "out"


def test_an_empty_mount_point_is_filled(fleet, stream, source, out):
    private = ["unshare", "--mount", "--map-root-user"]
    if subprocess.run([*private, "true"], check=False).returncode:
        pytest.skip("needs mount namespaces")
    script = 'mount -t tmpfs none "$1" && "$0" pull --out "$1" --stream "$2" --home "$3" && diff -r "$1" "$4"'
    assert subprocess.call([*private, "sh", "-c", script, COMMAND, out, stream, fleet.head.home, source]) == 0


def test_the_directory_keeps_its_identity_and_the_rest_of_a_killed_pull_is_cleared(fleet, stream, source, out):
    (out / "lost+found").mkdir()
    (out / ".patchswarm-pulling/half").mkdir(parents=True)
    before = out.stat()
    fleet.head.client.pull(stream, out)
    assert files_of(out) == files_of(source)
    assert {each.name for each in out.iterdir() if each.is_dir()} == {"lost+found"}
    assert (out.stat().st_ino, out.stat().st_mode) == (before.st_ino, before.st_mode)


def test_a_second_pull_into_the_same_directory_is_refused(fleet, stream, source, out):
    descriptor = os.open(out, os.O_RDONLY)
    fcntl.flock(descriptor, fcntl.LOCK_EX)
    with pytest.raises(BadInputError, match="another pull"):
        fleet.head.client.pull(stream, out)
    os.close(descriptor)
