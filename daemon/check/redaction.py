"""Remove secrets and local paths from the text of a report."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

_HIDDEN: Final = "(hidden)"
_SECRET_NAME: Final = re.compile(
    r"(key|token)($|[\W_])|keys|api.?key|secret|passw|credential|auth|header", re.IGNORECASE
)
_PLACE_NAME: Final = re.compile(r"(dir|path|file|addr|address|host|name|model)$")
_SECRET_OPTIONS: Final = ("--api-key", "--hf-token", "--ssl-keyfile-password")
"""Secret options whose abbreviations are hidden too. The engines accept those, and `_SECRET_NAME` would miss them."""
_PLAIN: Final = re.compile(r"[\w.,+-]{0,31}", re.ASCII)
_URL: Final = re.compile(r"\b[a-z][a-z0-9+]*://(?!127\.0\.0\.1\b)[^\s'\"]+")
_PATH: Final = re.compile(r"(?<![\w.)/])(?!/v1/|/patchswarm/)(/[^\s/'\"]+){2,}")
_MIN_SECRET: Final = 4
"""A shorter value, such as the 1 of a switch, would match in any text."""


class Redaction:
    """Finds the secrets in an engine's arguments and environment, and removes them from reports."""

    def __init__(self, arguments: Sequence[str], environment: Mapping[str, str], known: Iterable[str]) -> None:
        """`known` are other keys and paths to hide."""
        self._secrets = {*known, *(value for name, value in environment.items() if _SECRET_NAME.search(name))}
        self.arguments: list[str] = []
        """The arguments with only those values that are numbers or short words."""
        name = ""
        for argument in arguments:
            if re.match(r"--?[a-z]", argument) and not self._awaits_secret(name):
                name, equals, value = argument.partition("=")
                self.arguments.append(name + equals + self._argument(name, value))
            else:
                self.arguments.append(self._argument(name, argument))

    def applied(self, value: Any) -> Any:
        """Return a JSON value without the secrets, URLs and paths in its strings."""
        if isinstance(value, dict):
            return {name: self.applied(each) for name, each in value.items()}
        if isinstance(value, list | tuple):
            return [self.applied(each) for each in value]
        if not isinstance(value, str):
            return value
        for secret in sorted(self._secrets, key=len, reverse=True):
            value = value.replace(secret, _HIDDEN) if len(secret) >= _MIN_SECRET else value
        return _PATH.sub(_HIDDEN, _URL.sub(_HIDDEN, value))

    def _awaits_secret(self, name: str) -> bool:
        return name == "--api-key" and self.arguments[-1] == name

    def _argument(self, name: str, text: str) -> str:
        if text and _PLACE_NAME.search(name):  # as a secret, a common word would vanish everywhere
            return _HIDDEN if text.isalpha() else str(self._value(text, is_secret=True))
        is_cut_short = len(name) > 3 and any(each.startswith(name.replace("_", "-")) for each in _SECRET_OPTIONS)
        is_secret = is_cut_short or bool(_SECRET_NAME.search(name))
        try:
            nested = json.loads(text) if text.lstrip().startswith(("{", "[")) else None
        except ValueError:
            nested = None
        return str(self._value(text, is_secret)) if nested is None else json.dumps(self._value(nested, is_secret))

    def _value(self, value: Any, is_secret: bool) -> Any:
        if isinstance(value, dict):
            return {key: self._value(each, is_secret or bool(_SECRET_NAME.search(key))) for key, each in value.items()}
        if isinstance(value, list):
            return [self._value(each, is_secret) for each in value]
        if value != "" and (is_secret or not _PLAIN.fullmatch(str(value))):
            self._secrets.add(str(value))
            return _HIDDEN
        return value
