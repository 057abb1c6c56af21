"""Define the messages between the gateway and the plugin in an engine's workers."""

from __future__ import annotations

from typing import Final

import msgspec

METHOD: Final = "patchswarm_v1"
"""The RPC's name. An incompatible change needs a new name, so that a gateway treats the other plugin as absent."""
DIFFERS: Final = "differs from the checkpoint after the delta"
"""The text in a worker's error when the engine and the version's files disagree. Either may be damaged."""


class Describe(msgspec.Struct, frozen=True, tag=True):
    """Report which version the worker holds."""


class Inspect(msgspec.Struct, frozen=True, tag=True):
    """Find where the engine would load a checkpoint's tensors, without changing the model."""

    path: str
    sliced: bool = False
    """Reply `pending` instead of working for long. See `Continue`."""


class Reload(msgspec.Struct, frozen=True, tag=True):
    """Load a whole checkpoint through the engine's loader."""

    path: str


class Loaded(msgspec.Struct, frozen=True, tag=True):
    """Check the model after a full load, and record its version."""

    path: str
    manifest: str
    sliced: bool = False
    """Reply `pending` once a sample has matched, and leave the rest of the calibration to `Continue`."""
    started: bool = False
    """The load was the engine's own start, which the plugin did not watch. Every unquantized matrix must then match."""


class Continue(msgspec.Struct, frozen=True, tag=True):
    """Work for another slice of time on the command that replied `pending`. The engine may generate in between.

    The last reply is that command's own. Any other command but `Describe` abandons the work.
    """


class Stage(msgspec.Struct, frozen=True, tag=True, kw_only=True):
    """Prepare a delta in the background. The gateway repeats this message while the reply is `pending`."""

    attempt: str
    """Identifies one update, so that a retry does not get an earlier failure."""
    socket: str
    stream: str
    start: int
    start_manifest: str
    end: int
    manifest: str
    path: str
    """The version's folder, or "" while the daemon has only its delta."""
    max_bytes: int | None = None
    after_doubts: tuple[str, ...] = ()
    """IDs of the doubts about `start` that predate its load. The daemon refuses the delta if it has any other."""


class Commit(msgspec.Struct, frozen=True, tag=True):
    """Apply the staged delta. The engine must be paused."""

    manifest: str
    reload: bool
    """Reload the repacked tensors too. All ranks get the same value, because loaders may use collectives."""
    check: bool = False
    """Reload everything afterwards, and compare the two results."""
    sliced: bool = False
    """Leave the calibration after that reload to `Continue`."""


class Verify(msgspec.Struct, frozen=True, tag=True):
    """Compare every element that the worker holds with a checkpoint."""

    path: str


class Compare(msgspec.Struct, frozen=True, tag=True):
    """Do the next slice of `Verify`. The reply is `pending` until the pass is complete."""

    path: str
    name: str
    """Identifies the pass. Its slices may see different versions."""


Command = Describe | Inspect | Reload | Loaded | Continue | Stage | Commit | Verify | Compare


class Reply(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    """One worker's reply. Failures are replies, because an exception in a worker can stop the engine."""

    error: str = ""
    manifest: str = ""
    """The version that the worker holds, or "" if unknown."""
    pending: bool = False
    complete: bool = False
    """The inspected checkpoint fills every parameter."""
    missing: str = ""
    """A weight matrix for which the inspected checkpoint has no tensor."""
    text_only: bool = False
    """The model has no encoder cache that an update must clear."""
    checked: int = 0
    """Number of tensors compared."""
    repacked: int = 0
    """Number of tensors that the engine transforms after loading. They are reloaded, and cannot be compared."""
    mismatched: tuple[str, ...] = ()
    compares: bool = False
    """The worker supports `Compare`, and `Stage` without a path."""
    compared: int = 0
    """How many of the worker's `elements` this pass has compared so far."""
    elements: int = 0
    check: bool = False
    """The staged delta needs the delta check: no similar one has been compared with a full reload."""
    stale: tuple[str, ...] = ()
    """Modules that the delta check found different. Their weights are reloaded in every update."""
    asleep: bool = False
    """The engine has released its memory, and takes no other command."""
