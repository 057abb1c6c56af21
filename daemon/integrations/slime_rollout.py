"""Continue a slime sample on another host when its host is preempted.

Without this, the router repeats the whole request, and the tokens so far are lost.
"""

from __future__ import annotations

import copy
import importlib
import itertools
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final

from ..errors import DaemonError
from ..trainer.sample_formats import LABELS, joined_labels, names_in
from .endpoint import PREFER_FORMAT_HEADER, RolloutError, demanded
from .framework_http import protect_rollouts
from .patching import require
from .settings import EVAL_FORMATS, setting_of
from .slime_log import send_sample_versions

_EMPTY_ABORTS: Final = 60
"""How many aborts without a new token are tolerated. slime makes as many attempts after errors."""
_MAX_MASK: Final = 4096
"""SGLang's default --sampling-mask-max-tokens."""
_MASK_KEYS: Final = ("top_p_token_ids", "top_p_kept_token_ids")
_HEADERS: Final[ContextVar[dict[str, str]]] = ContextVar("headers")
_METAS: Final[ContextVar[list[Any]]] = ContextVar("metas")
"""Collects the `meta_info` of the answers to one call of slime's `generate`."""


@dataclass
class _AskingPost:
    """Replaces slime's `post`, because its `generate` takes no headers and expects slime's patched SGLang.

    Other requests stay as they are.
    """

    post: Callable[..., Awaitable[Any]]
    asks_for_masks: bool = False
    """Set once a host turns out to run stock SGLang.

    The patched SGLang may reject the field, as with speculative decoding.
    """

    async def __call__(self, *args: Any, **options: Any) -> Any:
        answer = await self._ask(*args, **options)
        if isinstance(answer, dict) and (meta := answer.get("meta_info")):
            _METAS.get([]).append(meta)
        return answer

    async def _ask(self, *args: Any, **options: Any) -> Any:
        if added := _HEADERS.get(None):
            options["headers"] = {**(options.get("headers") or {}), **added}
        payload = args[1] if len(args) > 1 and added is not None else None
        sampling = (payload.get("sampling_params") if isinstance(payload, dict) else None) or {}
        if payload is None or not (sampling.get("custom_params") or {}).get("return_top_p_token_ids"):
            return await self.post(*args, **options)
        is_bounded = 0 < (sampling.get("top_k") or 0) <= _MAX_MASK  # otherwise SGLang refuses to return a mask
        if not (is_bounded and self.asks_for_masks):
            answer = await self.post(*args, **options)
            if not (is_bounded and _lacks_top_p_tokens(answer["meta_info"])):
                _add_top_p_tokens(answer["meta_info"])
                return answer
            self.asks_for_masks = True
        answer = await self.post(args[0], payload | {"return_sampling_mask": True}, *args[2:], **options)
        _add_top_p_tokens(answer["meta_info"])
        return answer


def _lacks_top_p_tokens(meta: dict[str, Any]) -> bool:
    return bool(meta.get("output_token_logprobs")) and not any(key in meta for key in _MASK_KEYS)


def _add_top_p_tokens(meta: dict[str, Any]) -> None:
    """Make stock SGLang's sampling masks look like the answer of slime's, whose logprobs are normalized over them."""
    if not _lacks_top_p_tokens(meta):
        return
    tokens = meta["output_token_logprobs"]
    rows = meta.get("output_sampling_mask_logprobs") or ()  # from SGLang 1.0.2
    masks = meta.get("output_token_sampling_mask") or [[token for _, token in row] for row in rows]
    logprobs = meta.get("output_token_sampling_logprobs") or ()
    if not len(tokens) == len(masks) == len(logprobs):
        raise RolloutError(
            "--rollout-top-p needs each token's sampling mask, which a host did not return",
            remedy=f"use the tested SGLang and add a --rollout-top-k below {_MAX_MASK}, or keep --rollout-top-p at 1",
        )
    meta["top_p_token_ids"] = [token for mask in masks for token in mask]
    meta["top_p_token_offsets"] = [0, *itertools.accumulate(map(len, masks))]
    meta["output_token_logprobs"] = [[logprob, *rest] for logprob, (_, *rest) in zip(logprobs, tokens, strict=True)]


async def generate(args: Any, sample: Any, sampling_params: dict[str, Any], evaluation: bool = False) -> Any:
    """Call slime's `generate` until the sample has ended. Name it in `--custom-generate-function-path`.

    If the stream has formats, the sample gets the attributes `weight_format` and `device_kind`.
    It returns an aborted sample only if slime has aborted the rollout. Raises DaemonError if hosts keep aborting a
    sample without adding a token, or return no sampling masks for `--rollout-top-p`.
    """
    rollout: Any = importlib.import_module("slime.rollout.sglang_rollout")
    protect_rollouts(args)
    require("slime", (rollout, "post generate GenerateState"))
    if not isinstance(rollout.post, _AskingPost):
        rollout.post = _AskingPost(rollout.post)
        send_sample_versions()
    # With images, slime sends only the prompt, so such a sample must begin again.
    initial = copy.deepcopy(vars(sample)) if (sample.multimodal_inputs or {}).get("images") else None
    headers = {"X-Patchswarm-Partial": "true"} if initial is None else {}
    # slime sends this only under a --router-policy that the sglang-router on PyPI rejects.
    if session := getattr(sample, "session_id", None):
        headers["X-SMG-Routing-Key"] = session
    if evaluation and (demand := demanded(setting_of(args, EVAL_FORMATS))):
        headers["X-Weight-Version-Formats"] = ",".join(demand["formats"])
    # slime may have kept the tokens of an earlier rollout.
    parts = [{key: getattr(sample, key, None) for key in LABELS}] if sample.response_length else []
    empty = 0
    while empty < _EMPTY_ABORTS:
        length = sample.response_length
        last = parts[-1]["weight_format"] if parts else None
        prefer = {PREFER_FORMAT_HEADER: names_in(last)[-1]} if last else {}
        metas: list[Any] = []
        asking, noting = _HEADERS.set(headers | prefer), _METAS.set(metas)
        try:
            sample = await rollout.generate(args, sample, dict(sampling_params))  # it subtracts from max_new_tokens
        finally:
            _HEADERS.reset(asking)
            _METAS.reset(noting)
        if sample.response_length > length:
            parts += ({key: meta.get(key) for key in LABELS} for meta in metas)
            vars(sample).update(joined_labels(parts))
        if sample.status != sample.Status.ABORTED or rollout.GenerateState(args).aborted:
            return sample
        empty = 0 if sample.response_length > length else empty + 1
        if initial is not None:
            vars(sample).update(copy.deepcopy(initial))
            parts.clear()
    raise DaemonError(
        f"a sample was aborted {empty} times in a row without a new token", remedy="see the engines' logs"
    )
