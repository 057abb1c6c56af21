"""Continue a slime sample on another host when its host is preempted.

Without this, the router repeats the whole request, and the tokens so far are lost.
"""

from __future__ import annotations

import copy
import importlib
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final

from ..errors import DaemonError
from .framework_http import protect_rollouts
from .slime_log import send_sample_versions

_EMPTY_ABORTS: Final = 60
"""As many attempts as slime makes after errors."""
_HEADERS: Final[ContextVar[dict[str, str]]] = ContextVar("headers")


@dataclass(frozen=True)
class _AskingPost:
    """Replaces slime's `post`, because its `generate` takes no headers. Other requests stay as they are."""

    post: Callable[..., Awaitable[Any]]

    async def __call__(self, *args: Any, **options: Any) -> Any:
        if added := _HEADERS.get(None):
            options["headers"] = {**(options.get("headers") or {}), **added}
        return await self.post(*args, **options)


async def generate(args: Any, sample: Any, sampling_params: dict[str, Any]) -> Any:
    """Call slime's `generate` until the sample has ended. Name it in `--custom-generate-function-path`.

    It returns an aborted sample only if slime has aborted the rollout. Raises DaemonError if hosts keep aborting a
    sample without adding a token.
    """
    rollout: Any = importlib.import_module("slime.rollout.sglang_rollout")
    protect_rollouts(args)
    if hasattr(rollout, "post") and not isinstance(rollout.post, _AskingPost):
        rollout.post = _AskingPost(rollout.post)
        send_sample_versions()
    # With images, slime sends only the prompt, so such a sample must begin again.
    initial = copy.deepcopy(vars(sample)) if (sample.multimodal_inputs or {}).get("images") else None
    headers = {"X-Patchswarm-Partial": "true"} if initial is None else {}
    # slime sends this only under a --router-policy that the sglang-router on PyPI rejects.
    if session := getattr(sample, "session_id", None):
        headers["X-SMG-Routing-Key"] = session
    empty = 0
    while empty < _EMPTY_ABORTS:
        length = sample.response_length
        asking = _HEADERS.set(headers)
        try:
            sample = await rollout.generate(args, sample, dict(sampling_params))  # it subtracts from max_new_tokens
        finally:
            _HEADERS.reset(asking)
        if sample.status != sample.Status.ABORTED or rollout.GenerateState(args).aborted:
            return sample
        empty = 0 if sample.response_length > length else empty + 1
        if initial is not None:
            vars(sample).update(copy.deepcopy(initial))
    raise DaemonError(
        f"a sample was aborted {empty} times in a row without a new token", remedy="see the engines' logs"
    )
