"""Room, and what lies where: full disks, slot directories that are emptied, moved or foreign, a damaged catalog."""

import os
import re
import shutil
import subprocess
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest
from daemon.single import short_path
from local_fleet import COMMAND, CommandError, Node, clean_environment
from safetensors.numpy import load_file
from support.checkpoints import files_of, model, stepped, tensor, write
from support.timing import MS, wait_until

from patchswarm import Publisher
from patchswarm.daemon.errors import Exit
from patchswarm.storage.ram_folder import RamFolder
from patchswarm.storage.space import DISK_SHARE, Space

pytestmark = pytest.mark.extended

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="mounting a small tmpfs takes root")


@contextmanager
def tmpfs(place, size_mb):
    """A small tmpfs."""
    place.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size_mb}m", "tmpfs", place], check=True)
    try:
        yield place
    finally:
        subprocess.run(["umount", "--lazy", place], check=True)


def fill(path):
    """Take every byte that a file system has left."""
    with suppress(OSError), path.open("wb", buffering=0) as file:
        while True:
            file.write(bytes(65536))


def first_error(node, stream):
    """Wait until a node has heard of the stream and reports an error for it."""
    wait_until(lambda: any(each.stream == stream for each in node.client.streams()))
    return wait_until(lambda: node.client.status(stream).last_error).detail


def chunks_in(folder):
    """Every chunk in a store."""
    return [path for path in folder.rglob("*") if path.is_file() and len(path.name) == 64]


def test_a_model_that_will_not_fit_is_told_before_anything_is_made(tmp_path):
    line = [COMMAND, "init", "--home", tmp_path / "new", "--site", "x", "--listen", "127.0.0.1:7399"]
    line += ["--slot-dir", "/dev/shm/x", "--model-size", "900TB"]
    done = subprocess.run(line, capture_output=True, text=True, env=clean_environment(), timeout=60, check=False)
    assert done.returncode == Exit.BAD_INPUT
    assert re.search(r"/dev/shm/x .*file system", done.stderr)
    assert "of memory" in done.stderr
    assert not (tmp_path / "new").exists()


@needs_root
def test_a_full_slot_dir_keeps_the_old_version_served_and_goes_on_by_itself(own_fleet, stream, tmp_path, random):
    fleet, tensors = own_fleet, model()
    with tmpfs(tmp_path / "ram", 24) as ram:
        node = fleet.add("node", "eu-west/b", config={"storage": {"slot_dir": str(ram)}})
        first = write(tmp_path / "1", tensors)
        fleet.publish(first, stream)
        wait_until(lambda: any(path.name.startswith(".twin") for path in (ram / stream).iterdir()))
        fill(ram / "ballast")
        second = write(tmp_path / "2", stepped(tensors, random), side={"big.bin": random.bytes(4 << 20)})
        fleet.head.publish(second, stream)
        assert "bytes free" in first_error(node, stream)
        fleet.check(node, stream, 1, files_of(first))
        (ram / "ballast").unlink()
        fleet.check(node, stream, 2, files_of(second))
        node.stop()


@needs_root
def test_chunks_that_will_not_fit_are_not_fetched_until_they_do(own_fleet, stream, tmp_path, random):
    fleet = own_fleet
    node = fleet.add("node", "eu-west/b", start=False)
    with tmpfs(tmp_path / "disk", 40) as disk:
        (node.home / "chunks").symlink_to(disk)
        ballast = disk / "ballast"
        ballast.write_bytes(bytes(30 << 20))
        node.start()
        directory = write(tmp_path / "1", model(), side={"big.bin": random.bytes(14 << 20)})
        fleet.head.publish(directory, stream)
        assert "bytes free" in first_error(node, stream)
        assert chunks_in(disk) == []
        ballast.unlink()
        fleet.check(node, stream, 1, files_of(directory))
        node.stop()


@needs_root
def test_two_streams_never_count_on_the_same_bytes(own_fleet, stream, tmp_path, random):
    """Each would fit alone; the second waits until the first needs its chunks no more."""
    fleet, other = own_fleet, f"{stream}-other"
    node = fleet.add("node", "eu-west/b", start=False)
    with tmpfs(tmp_path / "disk", 40) as disk:
        (node.home / "chunks").symlink_to(disk)
        node.start()
        made = {
            name: write(tmp_path / name, model(), side={"big.bin": random.bytes(14 << 20)}) for name in (stream, other)
        }
        for name, directory in made.items():
            fleet.head.publish(directory, name)
        for name, directory in made.items():
            fleet.check(node, name, 1, files_of(directory))
        wait_until(lambda: "not enough free space" in node.log.read_text())
        assert "chunk not stored" not in node.log.read_text()
        node.stop()


@needs_root
def test_a_version_that_no_slot_has_room_for_is_not_even_fetched(own_fleet, stream, tmp_path, random):
    fleet = own_fleet
    node = fleet.add("node", "eu-west/b", start=False)
    with tmpfs(tmp_path / "ram", 24) as ram:
        node.configure({"storage": {"slot_dir": str(ram)}})
        ballast = ram / "ballast"
        ballast.write_bytes(bytes(16 << 20))
        node.start()
        directory = write(tmp_path / "1", model(), side={"big.bin": random.bytes(14 << 20)})
        fleet.head.publish(directory, stream)
        assert f"{ram / stream} has" in first_error(node, stream)
        assert chunks_in(node.home / "chunks") == []
        ballast.unlink()
        fleet.check(node, stream, 1, files_of(directory))
        node.stop()


@pytest.mark.slow
def test_steps_on_a_slow_disk_gather_and_are_applied_in_one_go(own_fleet, stream, tmp_path, random):
    fleet, tensors = own_fleet, model()
    node = fleet.add("node", "eu-west/b", config={"storage": {"min_interval_s": 8000 * MS}})
    for number in range(1, 5):
        directory = write(tmp_path / str(number), tensors)
        fleet.publish(directory, stream, on=[fleet.head] if number > 1 else None)
        tensors = stepped(tensors, random)
    fleet.check(node, stream, 4, files_of(directory))
    committed = [line for line in node.log.read_text().splitlines() if '"message":"committed"' in line]
    assert len(committed) <= 3


def test_an_emptied_slot_dir_is_said_and_filled_again(own_fleet, stream, tmp_path):
    fleet = own_fleet
    node = fleet.add("node", "eu-west/b")
    directory = write(tmp_path / "1", model())
    fleet.publish(directory, stream)
    node.stop()
    shutil.rmtree(node.home / "slots")
    node.start()
    fleet.check(node, stream, 1, files_of(directory))
    wait_until(lambda: "slot_dir was emptied" in node.log.read_text())


def test_another_homes_slot_dir_is_refused_in_one_line(own_fleet, stream, tmp_path):
    fleet = own_fleet
    node = fleet.add("node", "eu-west/b", start=False)
    node.configure({"storage": {"slot_dir": str(fleet.head.home / "slots")}})
    with pytest.raises(CommandError, match=r"slots.*another home"):
        node.start()


def test_a_damaged_catalog_is_made_anew_and_nothing_is_lost(own_fleet, stream, tmp_path, random):
    fleet, tensors = own_fleet, model()
    node = fleet.add("node", "eu-west/b")
    directory = write(tmp_path / "1", tensors)
    fleet.publish(directory, stream)
    for damaged in (node, fleet.head):
        damaged.stop()
        catalog = damaged.home / "catalog.sqlite"
        data = bytearray(catalog.read_bytes())
        data[100 : len(data) // 2] = random.bytes(len(data) // 2 - 100)
        catalog.write_bytes(data)
        for suffix in ("-wal", "-shm"):
            Path(f"{catalog}{suffix}").unlink(missing_ok=True)
        damaged.start()
        assert "the catalog was damaged" in damaged.log.read_text()
        fleet.check(damaged, stream, 1, files_of(directory))
    fleet.publish(write(tmp_path / "2", stepped(tensors, random)), stream)


@needs_root
def test_a_full_home_still_gives_leases_and_deltas_and_names_the_cause(own_fleet, stream, tmp_path, random):
    fleet, tensors = own_fleet, model()
    node = fleet.add("node", "eu-west/b", start=False)
    node.configure({"storage": {"slot_dir": str(tmp_path / "slots")}})
    shutil.move(node.home, tmp_path / "home")
    with tmpfs(node.home, 48):
        shutil.copytree(tmp_path / "home", node.home, dirs_exist_ok=True)
        node.start()
        fleet.publish(write(tmp_path / "1", tensors), stream)
        fleet.publish(write(tmp_path / "2", stepped(tensors, random)), stream)
        fill(node.home / "ballast")
        with node.client.lease(stream) as lease:
            assert files_of(lease.path) == files_of(tmp_path / "2")
            assert "no space left" in node.client.status(stream).last_error.detail
            assert len(node.client.delta(stream, 1)) > 0
        (node.home / "ballast").unlink()
        wait_until(lambda: node.client.status(stream).last_error is None)
        fleet.publish(write(tmp_path / "3", stepped(tensors, random)), stream)
        node.stop()


@contextmanager
def small_disk(place, size_bytes):
    """An ext4 file system with so much free space. Unlike a tmpfs, it counts as a disk."""
    place.mkdir(parents=True, exist_ok=True)
    image = place.with_suffix(".img")
    made = ["mkfs.ext4", "-q", "-m0", "-b4096", image, f"{size_bytes * 3 // 2 >> 20}M"]
    if not shutil.which(made[0]) or subprocess.call(made) or subprocess.call(["mount", "-o", "loop", image, place]):
        pytest.skip("this machine cannot mount a loop device")
    try:
        with (place / "lost+found/ballast").open("wb") as file:
            os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(place).free - size_bytes)
        yield
    finally:
        subprocess.run(["umount", "--lazy", place], check=True)


@needs_root
@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("baseline", ["slot_dir", "auto"])
def test_a_head_and_a_host_with_the_documented_disk_outlast_it(stream, tmp_path, random, baseline):
    tensors, size_bytes = {f"w{n}": tensor("BF16", (8 << 20,), random) for n in range(6)}, 96 << 20
    with short_path() as root, ExitStack() as stack:
        head, host = Node(root, "head", "a"), Node(root, "host", "b")
        for node in head, host:
            stack.enter_context(small_disk(node.home, int(DISK_SHARE * size_bytes) + Space().margin_bytes))
            stack.callback(node.kill)
        stack.callback(RamFolder(head.home / "slots" / stream).free)
        head.init()
        head.configure(
            {"storage": {"baseline": baseline}, "mirror": {"url": f"file://{tmp_path}"} if baseline != "auto" else {}}
        )
        head.start()
        for version in range(1, 31):
            shutil.rmtree(tmp_path / "step", ignore_errors=True)
            tensors = stepped(tensors, random, 0.008)
            result = head.client.publish(write(tmp_path / "step", tensors), stream=stream)
            assert (result.version, result.patch_bytes > size_bytes / 20) == (version, version == 1)
            if version == 15:
                head.kill()
                RamFolder(head.home / "slots" / stream).free()
                head.start()
            if version == 22:
                host.join(head.invite(), "--rebuild", "on_demand")
                host.start()
        host.client.wait(stream, at_least=version, timeout_s=120)
        with host.client.lease(stream) as lease:
            assert files_of(lease.path) == files_of(tmp_path / "step")
        assert head.log.read_text().count("snapshot created") > 1


@needs_root
@pytest.mark.slow
@pytest.mark.parametrize("kind", ["ext4", "tmpfs"])
def test_a_head_makes_room_for_staged_files(stream, tmp_path, random, kind):
    """On a disk the snapshot gives way. In RAM it stays, and what another stream's killed trainer has left goes."""
    tensors, size_bytes = {f"w{n}": random.normal(0, 0.02, 2 << 20).astype("f4") for n in range(6)}, 48 << 20
    with short_path() as root, ExitStack() as stack:
        head = Node(root, "head", "a")
        disk_bytes = int(DISK_SHARE * size_bytes) + Space().margin_bytes
        stack.enter_context(small_disk(head.home, disk_bytes) if kind == "ext4" else tmpfs(head.home, 220))
        stack.callback(head.kill)
        head.init()
        head.start()
        Publisher(stream, client=head.client, staging=tmp_path / "staging").publish(iter(tensors.items()))
        if kind == "tmpfs":
            (left := head.home / "slots/.staging/other.one-0123456789ab").mkdir(parents=True)
            (left / "weights").write_bytes(bytes(shutil.disk_usage(left).free - size_bytes // 2))
        publisher = Publisher(stream, client=head.client)
        for version in (2, 3):
            assert version == 3 or shutil.disk_usage(head.home).free < size_bytes
            for each in tensors.values():
                each[version::200] *= 1.01
            assert publisher.publish(iter(tensors.items())) == version
            assert publisher.last.patch_bytes < size_bytes / 20
            if kind == "ext4":
                assert head.log.read_text().count("deleted the old patch chain") == version - 1
                wait_until(lambda: head.log.read_text().count("snapshot created") == publisher.last.version - 1)
        with head.client.lease(stream) as lease:
            found = {name: each for path in lease.path.glob("*.safetensors") for name, each in load_file(path).items()}
        assert {name: each.tobytes() for name, each in found.items()} == {n: t.tobytes() for n, t in tensors.items()}
