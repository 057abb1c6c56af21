"""Turn a model argument into a local folder, by a download if it names a Hugging Face repository."""

from __future__ import annotations

import importlib.util
import json
import re
import shutil
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import structlog

from ...storage import lookup
from ..errors import BadInputError, UnreachableError
from ..telemetry.phases import phase
from . import download
from .processes import Processes, child_environment, describe_exit

_log: Final = structlog.get_logger(__name__)
_REPOSITORY: Final = re.compile(r"(\w[\w.-]*/\w[\w.-]*)(?:@(\S+))?", re.ASCII)
_STALL_S: Final = 20.0


@dataclass(frozen=True)
class Repository:
    """A model on the Hugging Face Hub, and an interpreter that can download it."""

    name: str
    revision: str
    python: str
    stall_s: float = _STALL_S
    option: str = "--base"
    """The option that named this repository, for error messages."""

    async def download(self, processes: Processes, *, is_needed: bool = True) -> Path | None:
        """Return the model's folder, or None if the download failed or stalled. Peers can supply the model then.

        If `is_needed` is false, only the local cache is searched. Raises BadInputError if the repository or revision
        does not exist or is not accessible.
        """
        doing = (
            "downloading the base model"
            if is_needed
            else "not downloading the base model, because this host has a version"
        )
        try:
            with phase(_log.info, doing, repository=self.name, revision=self.revision or "main"):
                return await self.fetch(processes, cached=not is_needed)
        except UnreachableError as error:
            if is_needed:
                _log.warning("the base model was not downloaded; the whole model comes from peers", reason=str(error))
            return None

    async def fetch(self, processes: Processes, *, cached: bool = False) -> Path:
        """Return the folder. Raises BadInputError for a wrong name, and UnreachableError for any other failure."""
        line = [self.python, "-P", download.__file__, self.name, self.revision, str(0 if cached else self.stall_s)]
        with tempfile.TemporaryFile() as output:
            async with processes.run(line, child_environment(), stop_s=1, stdout=output) as process:
                code = await process.wait()
            output.seek(0)
            result = {"error": f"it {describe_exit(code)}"} if code else json.loads(output.readlines()[-1])
        if "folder" in result:
            return Path(result["folder"])
        if result.get("permanent") and not cached:
            raise BadInputError(
                f"{self.option}: {self.name} is not a folder, and cannot be downloaded ({result['error']})",
                remedy="check the name and revision, and set HF_TOKEN for a private repository",
            )
        raise UnreachableError(result["error"])


def parse(text: str, engine_bin: Path, option: str = "--base") -> Path | Repository:
    """Read a folder, or OWNER/NAME with an optional @REVISION. Raises BadInputError."""
    if lookup.is_dir(folder := Path(text).expanduser()):
        return folder.absolute()
    if not (match := _REPOSITORY.fullmatch(text)):
        raise BadInputError(
            f"{option}: {text!r} is neither a folder nor a Hugging Face repository (OWNER/NAME@REVISION)"
        )
    # Both engines depend on the library, so patchswarm need not.
    python = sys.executable if importlib.util.find_spec("huggingface_hub") else shutil.which("python3", path=engine_bin)
    if python is None:
        raise BadInputError(f"{option}: a download needs huggingface_hub", remedy="install it, or give --engine-env")
    return Repository(match[1], match[2] or "", python, option=option)
