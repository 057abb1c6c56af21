"""Define the messages between the gateway and the plugin in an engine's workers."""

from __future__ import annotations

from collections.abc import Sequence
from enum import StrEnum
from typing import Final

import msgspec

from .refused_options import FORBIDDEN

METHOD: Final = "patchswarm_v1"
"""The RPC's name. An incompatible change needs a new name, so that a gateway treats the other plugin as absent."""
UNPREPARED: Final = "the workers have not prepared for relative deltas yet, which takes a version's files"
"""A value of `Reply.relative_problem`. Gateways compare it with the text from other releases, so it must not change."""
DIFFERS: Final = "differs from the checkpoint after the delta"
"""The error text that gateways and plugins before 0.4 use in place of `ErrorKind.FILES_DIFFER`."""
CHOSE: Final = "patchswarm: chose"
"""The start of a worker's log line about a kernel that replaces the engine's default. `check` reports these."""


class ErrorKind(StrEnum):
    """The failures that a gateway tells apart."""

    UPDATES_FORBIDDEN = "updates_forbidden"
    """A restart with the same options and release would be refused again."""
    FILES_DIFFER = "files_differ"
    """After a delta, the engine and the version's files disagree. Either may be damaged."""
    RESTART_NEEDED = "restart_needed"
    """The engine can serve this version only if it starts on it."""
    OTHER = "other"


class Describe(msgspec.Struct, frozen=True, tag=True, omit_defaults=True):
    """Report which version the worker holds."""

    holdings: bool = False
    """Add the `holdings` that the last calibration found."""
    checksums: bool = False
    """Add the `checksums`, which takes a pass over the model."""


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
    keep: bool = False
    """Prepare for relative deltas, which includes a host copy of the tensors that cannot be read back."""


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
    keep: bool = False
    """Stay prepared for relative deltas. An unprepared worker prepares from `path`. See `Loaded.keep`."""
    relative: bool = False
    """Fetch differences instead of values, and reply with the sums that verify them. The worker must be `relative`."""
    timeout_s: float = 600.0
    """How long the daemon may take to build the delta."""
    full_check: bool = False
    """Ask for the delta check even if a sample of the layers has passed it."""


class Sample(msgspec.Struct, frozen=True, tag=True):
    """Prepare to check the staged delta on some layers. The gateway repeats this while the reply is `pending`.

    Without `layers`, the worker chooses its own. With those of all ranks, it gets their tensors. An error leaves the
    delta staged for a full comparison.
    """

    manifest: str
    layers: tuple[str, ...] | None = None


class Commit(msgspec.Struct, frozen=True, tag=True):
    """Apply the staged delta. The engine must be paused."""

    manifest: str
    reload: bool
    """Reload the repacked tensors too. All ranks get the same value, because loaders may use collectives."""
    check: bool = False
    """Reload everything afterwards, and compare the two results."""
    sliced: bool = False
    """Leave the calibration after that reload to `Continue`."""
    sampled: bool = False
    """With `check`, reload only what `Sample` has prepared. A difference is then an error."""


class Verify(msgspec.Struct, frozen=True, tag=True):
    """Compare every element that the worker holds with a checkpoint."""

    path: str


class Compare(msgspec.Struct, frozen=True, tag=True):
    """Do the next slice of `Verify`. The reply is `pending` until the pass is complete."""

    path: str
    name: str
    """Identifies the pass. Its slices may see different versions."""
    provisional: bool = False
    """After a mismatch, keep the version for a `ClearDoubt`, because the files may be the damaged side."""


class CompareSums(msgspec.Struct, frozen=True, tag=True, kw_only=True):
    """Like `Compare`, but against a version's signed sums instead of its files. The last reply has the `buckets`."""

    socket: str
    stream: str
    version: int
    manifest: str
    name: str


class ClearDoubt(CompareSums, frozen=True, tag=True, kw_only=True):
    """Like `CompareSums`, but fail unless the sums verify `tensors`, or all tensors if that is None.

    The worker need not be `relative`. A staged delta and a running verification pass are left alone.
    """

    tensors: tuple[str, ...] | None = None


class Forget(msgspec.Struct, frozen=True, tag=True):
    """Mark the worker's version as unknown, because the combined sums of all ranks did not match."""


Command = (
    Describe
    | Inspect
    | Reload
    | Loaded
    | Continue
    | Stage
    | Sample
    | Commit
    | Verify
    | Compare
    | CompareSums
    | ClearDoubt
    | Forget
)


class Region(msgspec.Struct, frozen=True, array_like=True):
    """The part of each of a bucket's tensors that a rank holds."""

    signature: str
    """It is equal on ranks that hold the same elements."""
    elements: int
    sum: str
    """The folded sum of these elements in hexadecimal, or after `Stage`, the delta's change to that sum."""


class Bucket(msgspec.Struct, frozen=True, array_like=True):
    """Tensors of one shape, of which a rank holds the same regions. Their sums are folded into one number."""

    names: str
    """A digest of the tensors' names."""
    label: str
    """The name of the only tensor, or the pattern of all names."""
    elements: int
    """The size of one whole tensor."""
    signed: str
    """The signed sum that the regions of all ranks must add up to."""
    regions: tuple[Region, ...]


class ReloadCause(msgspec.Struct, frozen=True):
    """One reason why some checkpoint tensors cannot be patched."""

    cause: str
    remedy: str
    """How to avoid the reload, or "" if there is no way."""
    example: str
    """The name of one such tensor."""
    tensors: int
    size_bytes: int
    """Their whole size in the checkpoint, also if a rank holds only shards."""
    reloaded_bytes: int
    """The size of all tensors that are reloaded when these change."""


class LayoutInfo(msgspec.Struct, frozen=True, kw_only=True):
    """How all ranks and drafts together hold a checkpoint. Sizes are those in the checkpoint."""

    patched_bytes: int
    total_bytes: int
    """The size of the tensors that the engine uses."""
    causes: tuple[ReloadCause, ...] = ()
    unused: tuple[str, ...] = ()
    """Name patterns of the tensors that no rank loads."""
    unused_bytes: int = 0
    device: str = ""
    """How the ranks sum and address their parameters, such as "cuda: Triton sums, flat view"."""


class Holdings(msgspec.Struct, frozen=True, omit_defaults=True):
    """The parts of a checkpoint that one model on one rank holds."""

    packed: str
    """The result of `coverage.pack`."""
    draft: bool = False
    folder: str = ""
    """A draft's subfolder of the version, with a final slash."""


class Findings(msgspec.Struct, frozen=True):
    """The results of one rank's own delta checks for one model."""

    key: str
    """A key that is equal on all engines whose checks must give the same result, or "" if it is unknown."""
    kinds: dict[str, bool] = {}
    """For every kind of change, whether it needs no further check."""
    failed: bool = False


class Reply(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    """One worker's reply. Failures are replies, because an exception in a worker can stop the engine."""

    error: str = ""
    error_kind: str = ""
    """An `ErrorKind`, or one that a later release adds. A plugin before 0.4 sends none."""
    manifest: str = ""
    """The version that the worker holds, or "" if unknown."""
    pending: bool = False
    complete: bool = False
    """The inspected checkpoint fills every parameter."""
    missing: str = ""
    """A weight matrix for which the inspected checkpoint has no tensor."""
    starved: bool = False
    """The inspection ran out of device memory.

    `Loaded` retries, with more memory if the pause has cleared the cache.
    """
    text_only: bool = False
    """The model has no encoder cache that an update must clear."""
    checked: int = 0
    """Number of tensors compared."""
    repacked: int = 0
    """Number of tensors that the engine transforms after loading. They are reloaded, and cannot be compared."""
    mismatched: tuple[str, ...] = ()
    compares: bool = False
    """The worker supports `Compare`, and `Stage` without a path."""
    clears_doubts: bool = False
    """The worker supports `ClearDoubt`."""
    compared: int = 0
    """How many of the worker's `elements` this pass has compared so far."""
    elements: int = 0
    check: bool = False
    """The staged delta needs the delta check: no similar one has been compared with a full reload."""
    kinds: tuple[str, ...] = ()
    """With `check`, all kinds of change in that delta."""
    layers: tuple[str, ...] = ()
    """After `Sample`, the sample's name prefixes in the checkpoint.

    Their size is `compared` bytes, out of `elements`.
    """
    findings: tuple[Findings, ...] = ()
    """The delta check's findings for the target and drafts, if `holdings` are requested. Older plugins send none."""
    stale: tuple[str, ...] = ()
    """Modules that the delta check found different. Their weights are reloaded in every update."""
    asleep: bool = False
    """The engine has released its memory, and takes no other command."""
    relative: bool = False
    """The worker takes relative deltas and `CompareSums` now."""
    relative_problem: str = ""
    """Why `relative` is False. An older plugin gives no reason."""
    buckets: tuple[Bucket, ...] = ()
    """The sums of the tensors that this rank holds only in part."""
    reading: bool = False
    """This `Stage` has read a slice of old values. Each repeat of the command reads one more slice."""
    needs_files: str = ""
    """Why this relative delta cannot be committed.

    It is separate from `error`, which would hide a mismatch in the ranks' sums.
    """
    holdings: tuple[Holdings, ...] = ()
    """What the target and its drafts hold, sent after `Inspect` or on request. An older plugin sends none."""
    device: str = ""
    """This rank's part of `LayoutInfo.device`."""
    calibrated: bool = False
    """This command has calibrated the model, so its holdings may have changed."""
    checksums: dict[str, str] = {}
    """A checksum in hexadecimal of each tensor that the modules hold."""
    device_kind: str = ""
    """What the model runs on, such as "NVIDIA H100 80GB HBM3" or "cpu". A plugin up to 0.5.0 sends none."""

    @property
    def failure(self) -> str:
        """The kind of the error, or "" without one. Only a reply that names no kind is classified by its text."""
        if self.error_kind or not self.error:
            return self.error_kind
        if FORBIDDEN in self.error:
            return ErrorKind.UPDATES_FORBIDDEN
        return ErrorKind.FILES_DIFFER if DIFFERS in self.error else ErrorKind.OTHER


def decisive_failure(replies: Sequence[Reply]) -> int | None:
    """Return the index of the failure to act on, or None. A specific one goes first, since it may cause the others."""
    kinds = [reply.failure for reply in replies]
    order = ErrorKind.UPDATES_FORBIDDEN, ErrorKind.FILES_DIFFER, ErrorKind.RESTART_NEEDED, *filter(None, kinds)
    return next((kinds.index(kind) for kind in order if kind in kinds), None)
