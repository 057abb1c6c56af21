"""Report versions by the trainer's own numbers, which it publishes as labels: weight_v000042 or step_42.

A label is signed with its version, so every host derives the same number, whenever it joined or restarted.
"""

from __future__ import annotations

import re
from typing import Final

from ..admission import AdmissionGate
from ..version_policy import Applied

SLIME: Final = "weight_v"
PRIME: Final = "step_"
REPORTING_ROUTES: Final = frozenset({"/model_info", "/get_model_info", "/weight_info"})
"""The routes on which the engines report the version that they hold."""

# Quotes inside a JSON string are escaped, so text that the model wrote never matches.
_FIELD: Final = re.compile(rb'("weight_version":\s*")([0-9]{1,18})(?=")')
_STAMP: Final = re.compile(rb'("weight_version":")([0-9]{1,18})(?=","weight_version_start":)')
_SPAN: Final = re.compile(rb'("version":\s*")([0-9]{1,18})(?=",\s*"start":)')
_ECHOING_ROUTES: Final = ("/v1/responses", "/v1/messages")
"""The routes whose responses contain objects that the client or the model wrote."""


def step_of(label: str, prefix: str) -> int | None:
    """Return the number in a label that consists of `prefix` and digits."""
    match = re.fullmatch(prefix + "([0-9]{1,18})", label)
    return int(match[1]) if match else None


def trainer_number(label: str, version: int) -> int:
    """Return the trainer's number for a version, or the version itself if its label has none."""
    return next((step for prefix in (SLIME, PRIME) if (step := step_of(label, prefix)) is not None), version)


class TrainerNumbers:
    """Rewrites responses. `stream` has the model's own weights, whose versions the engine reports."""

    def __init__(self, gate: AdmissionGate, stream: str) -> None:
        self._gate = gate
        self._stream = stream

    def rewrite(self, data: bytes, path: str, start: Applied | None) -> bytes:
        """Renumber a JSON body or whole events. `start` is a generation's version, and None for a report."""
        if start is None:
            return _FIELD.sub(self._renumbered, data)
        field = rb"\g<1>%d" % trainer_number(start.label, start.version)
        if path.startswith(_ECHOING_ROUTES):
            return _STAMP.sub(field, data)
        return _SPAN.sub(self._renumbered, _FIELD.sub(field, data))

    def _renumbered(self, match: re.Match[bytes]) -> bytes:
        version = int(match[2])
        return b"%b%d" % (match[1], trainer_number(self._gate.label(self._stream, version), version))
