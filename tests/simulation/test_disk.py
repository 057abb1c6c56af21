"""The simulated disk keeps what was synced, and loses the rest in the ways that a real one can."""

import mmap
import shutil
import threading
from contextlib import closing
from random import Random

import pytest
from daemon_simulator.disk import Disks
from support.timing import MS

from patchswarm.storage.catalog.database import Catalog, LeaseRow
from patchswarm.storage.chunk_store import ChunkStore
from patchswarm.storage.errors import NoSpaceError
from patchswarm.storage.files import Files, sync_folder, write_file

FILES = Files()


@pytest.fixture
def disks():
    with Disks() as disks:
        yield disks


@pytest.fixture
def disk(disks, tmp_path):
    return disks.add(tmp_path / "disk", 1 << 30)


def outcomes(disk, look):
    """Return what `look` finds after each of many power cuts at this moment."""
    found = set()
    for image in [disk.capture(Random(seed)) for seed in range(60)]:
        disk.restore(image)
        found.add(look())
    return found


@pytest.mark.extended
def test_only_synced_chunks_are_sure_to_survive(disk):
    store = ChunkStore(disk.root / "chunks")
    *synced, forgotten = (store.add(bytes([number]) * 100) for number in range(12))
    store.sync(synced)

    def look():
        again = ChunkStore(store.root)
        return all(map(again.check, synced)), again.check(forgotten)

    assert outcomes(disk, look) == {(True, True), (True, False)}


def test_names_are_lost_from_the_end(disk):
    (disk.root / "a").mkdir()
    write_file(FILES, disk.root / "a/x", b"x", sync=True)
    (disk.root / "a").rename(disk.root / "b")
    shutil.rmtree(disk.root / "b")
    (disk.root / "c").symlink_to("nowhere")
    found = outcomes(disk, lambda: "".join(sorted(path.name for path in disk.root.rglob("*"))))
    assert found == {"ax", "bx", "b", "", "c"}


def test_stores_through_a_mapping_are_lost_by_the_page(disk):
    write_file(FILES, path := disk.root / "slot", b"o" * 8192, sync=True)
    with path.open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
        mapped[:] = b"n" * 8192
    assert outcomes(disk, lambda: path.read_bytes()[::4096]) == {b"oo", b"on", b"no", b"nn"}


def test_a_kill_keeps_contents_and_fingerprints_but_syncs_nothing(disk):
    def look():
        found = FILES.lstat(path)
        return path.read_text(), found.st_ino, found.st_mode, found.st_mtime_ns, found.st_ctime_ns, disk.used_bytes

    (path := disk.root / "file").write_text("written")
    path.chmod(0o400)
    sync_folder(FILES, disk.root)
    before, image = look(), disk.capture(None)
    path.unlink()
    disk.restore(image)
    assert look() == before
    disk.restore(disk.capture(Random(0), lose_all=True))
    assert path.read_text() == ""


@pytest.mark.extended
@pytest.mark.parametrize("versions", [1, 300])
def test_the_catalog_falls_back_no_further_than_its_last_durable_write(disk, versions):
    catalog = Catalog(disk.root / "catalog.sqlite")
    for version in range(1, versions + 1):
        catalog.raise_mark("s", 1, version, b"m")
    catalog.put("key", b"old")
    catalog.put("key", b"new")
    catalog.put_lease(LeaseRow("id", "s", 1, 1, b"m", 0.0, 0, b""))
    image = disk.capture(None)
    catalog.close()
    disk.restore(image)

    def look():
        with closing(Catalog(catalog.path)) as again:
            return again.mark("s").version, again.get("key"), len(again.leases("s"))

    assert outcomes(disk, look) == {(versions, b"new", 0), (versions, b"new", 1)}


def test_space_follows_the_capacity(disk):
    disk.capacity_bytes = 1000
    (disk.root / "a").write_bytes(bytes(600))
    assert FILES.free_bytes(disk.root) == shutil.disk_usage(disk.root).free == 400
    with pytest.raises(NoSpaceError):
        write_file(FILES, disk.root / "b", bytes(401), sync=False)
    with pytest.raises(OSError, match="No space"):
        shutil.copy(disk.root / "a", disk.root / "b")
    write_file(FILES, disk.root / "a", bytes(400), sync=False)
    assert disk.used_bytes == 400
    disk.wipe()
    assert (disk.used_bytes, list(disk.root.iterdir())) == (0, [])


def test_a_trigger_lands_before_each_operation_of_a_write(disk):
    seen = []

    def cut(what):
        seen.append((what, disk.capture(Random(0), lose_all=True)))

    for at in range(6):
        write_file(FILES, disk.root / "f", b"old", sync=True)
        disk.after(at, cut)
        write_file(FILES, disk.root / "f", b"new", sync=True)
        disk.restore(seen[-1][1])
        assert (disk.root / "f").read_bytes() == b"old"
    assert [what for what, _ in seen] == ["create f.new", "write", "truncate", "sync f.new", "rename to f", "sync disk"]


@pytest.mark.extended
def test_a_capture_shows_one_moment_while_another_thread_writes(disk, monkeypatch):
    first, second, save = disk.root / "a", disk.root / "b", disk.save

    def write(data):
        for path in first, second:
            write_file(FILES, path, data, sync=True)

    def save_slowly(path, found):
        saved = save(path, found)
        if path == str(first) and writer.ident is None:
            writer.start()
            writer.join(200 * MS)
        return saved

    write(b"old")
    writer = threading.Thread(target=write, args=[b"new"])
    monkeypatch.setattr(disk, "save", save_slowly)
    image = disk.capture(Random(0), lose_all=True)
    writer.join()
    assert first.read_bytes() == second.read_bytes() == b"new"
    disk.restore(image)
    assert first.read_bytes() == second.read_bytes() == b"old"


def test_memory_is_another_file_system_which_a_power_cut_empties(disks, disk, tmp_path):
    memory = disks.add(tmp_path / "shm", 1000, in_memory=True)
    (link := disk.root / "link").symlink_to(memory.root)
    write_file(FILES, link / "f", b"data", sync=True)
    assert (FILES.is_in_memory(disk.root), FILES.is_in_memory(link)) == (False, True)
    assert (disk.used_bytes, memory.used_bytes) == (0, 4)
    with pytest.raises(OSError, match="cross-device"):
        (link / "f").rename(disk.root / "f")
    assert outcomes(memory, (link / "f").exists) == {False}
