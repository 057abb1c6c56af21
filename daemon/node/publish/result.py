"""Describe a finished publish to its caller, on the HTTP API or the tensor socket."""

from __future__ import annotations

from ...ipc.schemas import PublishResult
from .version_encoder import Published


def publish_result(made: Published) -> PublishResult:
    """A version that was published, and what it cost."""
    return PublishResult(
        stream=made.slot.stream,
        epoch=made.slot.epoch,
        version=made.slot.version,
        label=made.slot.label,
        manifest=made.slot.manifest.hex(),
        changed_fraction=made.changed / made.elements if made.elements else 0.0,
        changed_elements=made.changed,
        full_bytes=made.full_bytes,
        patch_bytes=made.patch_bytes,
        ratio=made.full_bytes / made.patch_bytes if made.patch_bytes else 0.0,
        chunks=made.chunks,
        seconds=made.seconds,
        warnings=list(made.warnings),
        engine_settings=made.engine_settings,
    )
