"""Have baselines and shares of any size move to a test's own folder, as large ones move to /dev/shm."""

from patchswarm.storage import ram_folder
from patchswarm.storage.files import Files


def use_as_ram(folder, monkeypatch, free_bytes=lambda: 1 << 30):
    folder.mkdir()
    monkeypatch.setattr(ram_folder, "MEMORY", folder)
    monkeypatch.setattr(ram_folder, "MIN_BYTES", 0)
    monkeypatch.setattr(ram_folder, "free_memory_bytes", free_bytes)
    monkeypatch.setattr(Files, "is_in_memory", lambda *_: False)
    return folder
