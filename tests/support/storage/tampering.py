"""Things that other processes do to slot directories. Each takes the slot, one of its files, and a scratch path."""

import mmap
import os
import shutil
import stat


def overwrite(slot, file, outside):
    with file.open("r+b") as opened:
        opened.seek(file.stat().st_size // 2)
        opened.write(b"\xff")


def overwrite_and_restore_times(slot, file, outside):
    before = file.stat()
    overwrite(slot, file, outside)
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))


def store_through_a_mapping(slot, file, outside):
    """On tmpfs, a store to a page that was read first changes no timestamp."""
    with file.open("r+b") as opened, mmap.mmap(opened.fileno(), 0) as mapped:
        mapped[len(mapped) // 2] ^= 1


def rename_a_copy_over(slot, file, outside):
    shutil.copy2(file, outside)
    outside.replace(file)


def rename_other_bytes_over(slot, file, outside):
    outside.write_bytes(file.read_bytes()[::-1])
    outside.replace(file)


def truncate(slot, file, outside):
    os.truncate(file, 1)


def truncate_and_regrow(slot, file, outside):
    file.write_bytes(bytes(file.stat().st_size))


def append(slot, file, outside):
    with file.open("ab") as opened:
        opened.write(b"more")


def delete(slot, file, outside):
    file.unlink()


def replace_by_a_folder(slot, file, outside):
    file.unlink()
    (file / "inner").mkdir(parents=True)


def replace_by_a_pipe(slot, file, outside):
    file.unlink()
    os.mkfifo(file)


def replace_by_a_symlink(slot, file, outside):
    file.rename(outside)
    file.symlink_to(outside)


def replace_its_folder_by_a_symlink(slot, file, outside):
    replace_by_a_symlink(slot, file.parent, outside)


def hard_link(slot, file, outside):
    os.link(file, outside)


def add_files(slot, file, outside):
    (file.parent / "adapter.safetensors").write_bytes(b"extra")
    (slot / "__pycache__" / "empty").mkdir(parents=True)
    outside.write_bytes(b"precious")
    (slot / ".patchswarm-slot.new").symlink_to(outside)


def change_modes(slot, file, outside):
    file.chmod(0o400)
    file.parent.chmod(0o500)


def delete_metadata(slot, file, outside):
    (slot / ".patchswarm-slot").unlink()


def delete_the_slot(slot, file, outside):
    shutil.rmtree(slot)


def replace_the_slot_by_a_copy(slot, file, outside):
    slot.rename(outside)
    shutil.copytree(outside, slot)


def swap_with_a_sibling(slot, file, outside):
    for other in [each for each in sorted(slot.parent.iterdir()) if each != slot][-1:]:
        slot.rename(outside)
        other.rename(slot)
        outside.rename(other)


def take_the_next_name(slot, file, outside):
    (slot.parent / f"v{int(slot.name.removeprefix('.twin-').removeprefix('v')) + 1}" / "notes").mkdir(parents=True)


OPERATIONS = [each for each in list(globals().values()) if getattr(each, "__module__", None) == __name__]


def exact_tree(directory):
    """Every entry with its type, mode and contents, read without any of the product's code."""
    assert not directory.is_symlink()
    found = {}
    for folder, folders, files in os.walk(directory):
        for name in {*folders, *files} - {".patchswarm-slot", ".patchswarm-layout"}:
            path = directory / folder / name
            mode = path.lstat().st_mode
            found[str(path.relative_to(directory))] = (mode, path.read_bytes() if stat.S_ISREG(mode) else None)
    return found
