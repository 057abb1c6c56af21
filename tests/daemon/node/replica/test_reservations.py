"""A download reserves room for its chunks and its slot together, or for neither."""

from patchswarm.daemon.node.replica.upkeep.reservations import Reservations
from patchswarm.storage.files import Files
from patchswarm.storage.slots.manager import StreamSlots
from patchswarm.storage.space import Space


def test_a_download_that_does_not_fit_reserves_nothing_and_can_ask_again(tmp_path, catalog, monkeypatch):
    monkeypatch.setattr(Files, "free_bytes", lambda *_: 1000)
    space = Space(Files(), margin_bytes=0)
    slots = StreamSlots(tmp_path / "qwen", "qwen", catalog, space=space)
    slots.open()
    reservations = Reservations(space, tmp_path, {"qwen": slots}.get)
    assert not reservations.ask("qwen", 400, 601)
    assert (list(reservations.short), space.free_bytes(tmp_path)) == (["qwen"], 1000)
    assert reservations.ask("qwen", 400, 600)
    assert (list(reservations.short), space.free_bytes(tmp_path)) == ([], 0)
