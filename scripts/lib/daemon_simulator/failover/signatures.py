"""Watch every signature of a version, also one that no other node ever sees."""

from __future__ import annotations

from collections.abc import Callable

from patchswarm.protocol.ids import digest
from patchswarm.protocol.wire.manifest import Manifest, Transition
from patchswarm.protocol.wire.serialization import pack

from ..fleet import Fleet
from ..scheduler import Host


class Signatures:
    """A number gets one manifest per format. Only its own signer may replace one that died with it, unstored."""

    def __init__(self, fleet: Fleet) -> None:
        self.signers: dict[int, Host] = {}
        self.patches: dict[int, list[Transition]] = {}
        self.on_version: Callable[[], None] = lambda: None
        self._fleet = fleet
        self._manifests: dict[tuple[str, int], tuple[Host, bytes]] = {}
        fleet.world.on_signature.append(self._see)

    def _see(self, record: object) -> None:
        if isinstance(record, Transition):
            self.patches.setdefault(record.version, []).append(record)
        elif isinstance(record, Manifest):
            world, version, name = self._fleet.world, record.version, digest(record.domain + pack(record))
            signer = world.scheduler.process.host
            self.signers.setdefault(version, signer)
            first, earlier = self._manifests.get((record.stream, version), (signer, name))
            if earlier != name and (first is not signer or self._fleet.audit.is_stored(record.stream, earlier)):
                world.fail("order", f"version {version} was signed twice, by {first.name} and by {signer.name}")
            self._manifests[record.stream, version] = first, name
            self.patches[version] = [each for each in self.patches.get(version, ()) if each.stream != record.stream]
            world.count("checked: a signature has a new number", f"{signer.name}, version {version}, {record.label}")
            self.on_version()
