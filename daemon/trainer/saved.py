"""Prepare a saved checkpoint for the daemon: drop excluded files, convert weights, and copy files it cannot read."""

from __future__ import annotations

import contextlib
import json
import os
import posixpath
import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from ...storage.checkpoint.file_kinds import is_weights
from ..client.client import Client
from ..engines.adapter_format import saved_settings
from ..errors import BadInputError, reason
from ..ipc.errors import BadSourceError
from ..ipc.schemas import PublishResult
from . import staging
from .export.adapters import initialization_warnings
from .export.precision import choose_cast, is_auto, main_dtype, master_warnings
from .export.side_files import CONFIG, edited_config
from .file_filter import INDEX_SUFFIX, chosen_files, copy_side_files, files_below, link_side_files
from .layout_check import Known, known_of, last_layout
from .tensors.arrays import Cast, Spec
from .transport.room import make_room

if TYPE_CHECKING:
    from .export.reference import Reference


@dataclass(frozen=True)
class Prepared:
    """The directory to hand to the daemon, and the warnings for the publisher."""

    path: Path
    warnings: Sequence[str] = ()

    def finish(self, result: PublishResult) -> PublishResult:
        """Return the daemon's result with these warnings added."""
        return msgspec.structs.replace(result, warnings=[*self.warnings, *result.warnings])


@dataclass(frozen=True)
class SavedCheckpoint:
    """A checkpoint directory, and how it becomes a version. `served` is the reference for `dtype="auto"`."""

    directory: Path
    client: Client
    stream: str
    staging: Path | None = None
    exclude: Sequence[str] = ()
    dtype: Any = None
    keep: Sequence[str] = ()
    served: Known = field(default_factory=dict)
    side_files: Path | None = None
    """A checkpoint whose configuration and tokenizer are added where the directory lacks them."""
    widens: bool = True
    """Whether dtype="auto" may widen a 16-bit tensor to FP32; see `precision.may_widen`."""
    reference: Reference | None = None
    """The quantized checkpoint whose format the version gets. It replaces `served`."""
    base_warnings: Sequence[str] | None = None
    """Warnings about an adapter's base weights, from the live model.

    If None, the adapter's configuration is checked.
    """

    def with_dtype(self, dtype: str | None, keep: Sequence[str]) -> SavedCheckpoint:
        """Return this checkpoint with a cast, in which "auto" follows the stream's latest version."""
        latest = last_layout(self.client, self.stream, None) if is_auto(dtype) else None
        return replace(self, dtype=dtype, keep=keep, served=latest.known if latest else {})

    def quantized_like(self, reference: Reference | None, *, power_of_two: bool) -> SavedCheckpoint:
        """Return this checkpoint in the format of `reference`, if there is one, with the stream's rule for scales."""
        if reference is not None:
            reference.scaling.follow(reference.scaling.rule_of(self.client, self.stream), power_of_two=power_of_two)
        return replace(self, reference=reference)

    def publish(self, send: Callable[[Path], PublishResult], *, base: bool = False) -> PublishResult:
        """Call `send` with the prepared directory, and again with a copy if the daemon cannot read the files.

        A `base` is never copied and keeps its duplicate weights, because the daemon reads it again later.
        """
        if base and self.reference is not None:
            raise unquantized_base()
        try:
            with self.prepared(base=base) as prepared:
                return prepared.finish(send(prepared.path))
        except BadSourceError as error:
            if base or not self.needs_copy(error):
                raise
        with self.prepared(copy=True) as prepared:
            return prepared.finish(send(prepared.path))

    def needs_copy(self, error: BadSourceError) -> bool:
        """Return whether the daemon could not read files that exist here, as under another user or other mounts."""
        return "unreadable" in error.context and os.access(self.directory, os.R_OK | os.X_OK)

    @contextlib.contextmanager
    def prepared(self, *, copy: bool = False, base: bool = False) -> Iterator[Prepared]:
        """Yield the directory itself if nothing has to change, otherwise links and rewritten files in staging.

        With `copy`, the result does not depend on the original files. Raises BadInputError or StagingError.
        """
        directory = Path(os.path.abspath(self.directory))  # noqa: PTH100 -- keeps symlinks as given
        found = initialization_warnings(saved_settings(directory)) if self.base_warnings is None else self.base_warnings
        if not (self.exclude or self.dtype is not None or self.served or self.side_files or self.reference or copy):
            yield Prepared(directory, found)
            return
        paths = files_below(directory)
        chosen = chosen_files(paths, self.exclude, duplicates=base)
        if paths and not chosen:
            raise BadInputError(f"every file in {directory} is excluded", remedy="check the exclusion patterns")
        stamps = _stamps(directory, chosen)
        specs, recast, warnings = self._plan(directory, chosen)
        warnings += found
        if len(chosen) == len(paths) and not (recast or copy or self.side_files or self.reference):
            yield Prepared(directory, warnings)
            return
        if base:
            warnings.append(
                "the daemon cannot reread a filtered or cast base later: register a directory that needs no filtering "
                "or casting"
            )
        root = staging.root_of(self.client, self.staging)
        with staging.own_folder(root, self.stream) as folder:
            files = folder / "files"
            if recast or copy or self.reference:
                make_room(self.client, self.stream, folder)
            with staging.reporting(root):
                files.mkdir()
                if self.reference is not None:
                    from .file_quantize import write_quantized  # imports torch

                    chosen, departures = write_quantized(
                        self.reference, directory, chosen, files, self.dtype, self.keep, self.side_files
                    )
                    warnings += departures
                for path in chosen:
                    (files / path).parent.mkdir(parents=True, exist_ok=True)
                    if not (recast and _rewrite(directory, files, path, specs, recast)):
                        (shutil.copyfile if copy else os.symlink)(directory / path, files / path)
                if self.side_files and self.reference is None:
                    (copy_side_files if copy else link_side_files)(self.side_files, files)
                staging.share_with_group(files)
            if _stamps(directory, chosen_files(files_below(directory), self.exclude, duplicates=base)) != stamps:
                raise BadSourceError(f"{directory} changed while it was read")
            try:
                yield Prepared(files, warnings)
            except BadSourceError as error:
                if copy and "unreadable" in error.context:
                    raise
                detail = error.detail.replace(str(files), str(directory))
                raise BadSourceError(detail, remedy=error.remedy, **error.context) from None

    def _plan(self, directory: Path, paths: Sequence[str]) -> tuple[dict[str, dict[str, Spec]], set[str], list[str]]:
        """Return the tensors of each safetensors file after the cast, the files that it changes, and warnings."""
        if self.reference or (self.dtype is None and not self.served):
            return {}, set(), []
        from .file_cast import cast_specs  # imports numpy

        cast = choose_cast(self.dtype, self.keep, self.served, widens=self.widens)
        try:
            saved = {path: cast_specs(directory / path, Cast()) for path in paths if path.endswith(".safetensors")}
        except BadInputError as error:
            raise BadSourceError(str(error)) from None
        specs = saved if self.dtype is None else {path: cast_specs(directory / path, cast) for path in saved}
        warnings = master_warnings(_merged(specs, ""), self.served, self.dtype)
        if self.dtype is not None and not specs and (other := next(filter(is_weights, paths), None)):
            problem = f"dtype cannot be applied to {other}: only safetensors files can be cast"
            if not is_auto(self.dtype):
                raise BadInputError(problem, remedy="convert it, or pass no dtype")
            warnings.append(problem)
        return specs, {path for path in specs if specs[path] != saved[path]}, warnings


def change_check(directory: Path, exclude: Sequence[str]) -> Callable[[], None]:
    """Return a function that raises BadSourceError if the directory's files have changed since this call."""

    def look() -> object:
        return _stamps(directory, chosen_files(files_below(directory), exclude))

    def check() -> None:
        if look() != before:
            raise BadSourceError(f"{directory} changed between two formats, so they might hold different steps")

    before = look()
    return check


def unquantized_base() -> BadInputError:
    """Return the error for a request to quantize a registered base. No host would have the quantized bytes."""
    return BadInputError(
        "a base checkpoint cannot be quantized when it is registered", remedy="register the quantized checkpoint itself"
    )


def _rewrite(directory: Path, files: Path, path: str, specs: Mapping[str, dict[str, Spec]], recast: set[str]) -> bool:
    """Rewrite a file that the cast changes (weights, index or configuration). Return False for any other file."""
    from .file_cast import cast_file

    folder, name = posixpath.split(path)
    if path in recast:
        cast_file(directory / path, files / path, specs[path])
    elif name == CONFIG:
        dtype = main_dtype(known_of(_merged(specs, folder)))
        (files / path).write_bytes(edited_config((directory / path).read_bytes(), dtype))
    elif name.endswith(INDEX_SUFFIX):
        tensors = _merged(specs, folder)
        try:
            index = json.loads((directory / path).read_bytes())
            index["metadata"]["total_size"] = sum(tensors[each].size_bytes for each in index["weight_map"])
        except (ValueError, KeyError, TypeError):
            return False  # the daemon's completeness check judges this index
        (files / path).write_text(json.dumps(index, indent=2) + "\n", encoding="utf-8")
    else:
        return False
    return True


def _merged(specs: Mapping[str, Mapping[str, Spec]], folder: str) -> dict[str, Spec]:
    return {name: spec for path in specs if posixpath.dirname(path) == folder for name, spec in specs[path].items()}


def _stamps(directory: Path, paths: Sequence[str]) -> dict[str, tuple[int, int, int]]:
    try:
        found = {path: (directory / path).stat() for path in paths}
    except OSError as error:
        raise BadSourceError(f"cannot read {error.filename}: {reason(error)}") from None
    return {path: (each.st_ino, each.st_size, each.st_mtime_ns) for path, each in found.items()}
