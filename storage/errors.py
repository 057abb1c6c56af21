"""Exceptions of the storage layer. Each message names the file, version or chunk, and a remedy."""

from __future__ import annotations


class StorageError(Exception):
    """Base class of the storage layer's errors."""


class NotACheckpointError(StorageError):
    """The directory, or a file in it, is not a checkpoint that can be published."""


class SourceChangedError(StorageError):
    """A file outside the slots changed while it was being read, usually because the trainer is still writing it."""


class FolderStuckError(StorageError):
    """A user's folder does not answer, as on a network mount that has lost its server."""


class BaseDiffersError(StorageError):
    """A local base checkpoint differs from the version that it should hold."""


class BaseUnreadableError(BaseDiffersError):
    """A file of a base checkpoint cannot be read. Its bytes may still be right."""


class ChunkMissingError(StorageError):
    """The chunk is not in the store."""


class ChunkCorruptError(StorageError):
    """A chunk's bytes do not hash to its name."""


class SlotsBusyError(StorageError):
    """Every slot is leased, pinned or being written: wait for a release or an expiry."""


class SlotStateError(StorageError):
    """A slot's state file is torn, is not a state file, or has a format that this release cannot read."""


class SlotGoneError(StorageError):
    """The version has no files on this node, or no longer has them."""


class SlotDamagedError(SlotGoneError):
    """A file of the slot is missing or has the wrong size, so the slot cannot be used."""


class SlotUnhashedError(SlotGoneError):
    """The version is here, but its files have to be hashed before they may be read."""


class VerifyStoppedError(StorageError):
    """A verification was stopped early, so it has no result."""


class ProofFailedError(StorageError):
    """The rebuilt files differ from their version's digest table."""


class NotNewerError(StorageError):
    """A commit was refused because its version is not newer than the committed version."""


class LoadInFullError(StorageError):
    """No delta connects two versions: their tensors differ in name, dtype or shape, or too much has changed."""


class NotRetainedError(StorageError):
    """Neither this node nor its peers have a version's metadata, or the patches that lead to it."""


class NotComparableError(StorageError):
    """Two checkpoints cannot be compared, because their tensors or dtypes differ."""


class UnknownLeaseError(StorageError):
    """No lease with this ID is known."""


class LeaseGoneError(StorageError):
    """The lease expired or was voided, and its slot is retired."""


class LeaseVoidedError(LeaseGoneError):
    """The lease was voided, so what was read under it may be wrong."""


class NoSpaceError(StorageError):
    """The file system has no room for the data that is about to be written."""


class CatalogError(StorageError):
    """The catalog cannot be opened, read or written. With `later_format`, it is intact but from a later release."""

    later_format = False


class HomeError(StorageError):
    """A home or slot directory is missing, foreign, of another format, or unusable."""
