"""An engine that records what it would sample with, behind the Python and HTTP interfaces of vLLM and SGLang.

Each interface fills in its own defaults. test_skyrl_parity.py checks those of vLLM against vLLM's request parsers.
"""

import base64
import io
from types import SimpleNamespace

import numpy as np
from aiohttp import web

END, VERSION = 256, 7
LABELS = {"weight_version_start": VERSION, "weight_version_end": VERSION}
GENERATION_CONFIG = {
    "temperature": 0.6,
    "top_p": 0.9,
    "top_k": 20,
    "min_p": 0.1,
    "skip_special_tokens": False,
    "repetition_penalty": 1.1,
    "presence_penalty": 1.5,
    "frequency_penalty": 0.2,
}
"""The model's sampling defaults. Only vLLM's OpenAI routes use them."""
NEUTRAL = {
    "temperature": 1,
    "top_p": 1,
    "top_k": 0,
    "min_p": 0,
    "skip_special_tokens": True,
    "seed": None,
    "repetition_penalty": 1,
    "presence_penalty": 0,
    "frequency_penalty": 0,
    "logit_bias": None,
    "extra_args": None,
    "stop": [],
    "stop_token_ids": [],
    "include_stop_str_in_output": False,
    "ignore_eos": False,
    "min_tokens": 0,
    "max_tokens": 16,
    "logprobs": None,
    "prompt_logprobs": None,
    "routed_experts_prompt_start": 0,
}


def sampling_params(**given):
    """vLLM's SamplingParams."""
    given = {name: each for name, each in given.items() if name not in {"flat_logprobs", "detokenize"}}
    assert given.keys() <= NEUTRAL.keys()
    return SimpleNamespace(**NEUTRAL | given | {"stop": given.get("stop") or []})


def completion_params(body):
    """What /v1/completions makes of a request. It ignores the fields that it does not know."""
    given = {name: body[name] for name in NEUTRAL if body.get(name) is not None}
    given |= {"extra_args": body.get("vllm_xargs"), "max_tokens": body.get("max_tokens", 16)}
    return sampling_params(**GENERATION_CONFIG | given)


def candidates(token, logprob, k):
    """Return the sampled token and the k likeliest. Some rows end in -inf, and some have it tied beyond the k."""
    top = [(token + 1, logprob / 2), (token + 2 if token % 5 == 0 else token, logprob)]
    top += [(token + rank, -np.inf if token % 2 else logprob - rank) for rank in range(3, k + 1)]
    return [(token, logprob), *top]


class RecordingEngine:
    """Recites the alphabet by position, and ends its answer at every 40th. `aborts` cuts the next answers short."""

    def __init__(self, context):
        self.context, self.aborts, self.masked = context, [], []
        self.calls, self.bodies = [], []

    def take_calls(self):
        calls, self.calls = self.calls, []
        return sorted(calls, key=lambda call: call["prompt"])

    def _sample(self, prompt, params):
        if (room := self.context - len(prompt)) < 1:
            raise web.HTTPBadRequest(text="the prompt fills the context")
        limit = room if params.max_tokens is None else min(params.max_tokens, room)
        biases = {int(token): bias for token, bias in (params.logit_bias or {}).items()}
        effective = {"max_tokens": limit, "top_k": max(params.top_k, 0), "logprobs": params.logprobs is not None}
        effective["logit_bias"] = biases | dict.fromkeys(self.masked, -100)
        self.calls.append(vars(params) | effective | {"prompt": list(prompt)})
        ids, reason, abort = [], "length", self.aborts.pop(0) if self.aborts else None
        for position in range(len(prompt), len(prompt) + limit):
            if len(ids) == abort:
                reason = "abort"
                break
            ids.append(END if position % 40 == 39 and len(ids) >= params.min_tokens else ord("a") + position % 26)
            has_ended = ids[-1] in params.stop_token_ids or (ids[-1] == END and not params.ignore_eos)
            if has_ended or "".join(map(chr, ids)).endswith(tuple(params.stop)):
                reason = "stop"
                break
        end = len(prompt) + len(ids)
        logprobs = None if params.logprobs is None else [-each / 64 for each in range(len(prompt), end)]
        rows = range(params.routed_experts_prompt_start, end - 1)
        return ids, logprobs, np.array([[[row, 300]] * 2 for row in rows], np.uint16), reason

    async def generate(self, prompt, sampling_params, **_):
        """vLLM's AsyncLLM."""
        ids, values, experts, reason = self._sample(prompt["prompt_token_ids"], sampling_params)
        logprobs = values and [{token: SimpleNamespace(logprob=each)} for token, each in zip(ids, values, strict=True)]
        if (k := sampling_params.logprobs or 0) > 1:  # vLLM's FlatLogprobs
            pairs = [pair for each in zip(ids, values, strict=True) for pair in candidates(*each, k)]
            logprobs = SimpleNamespace(token_ids=[pair[0] for pair in pairs], logprobs=[pair[1] for pair in pairs])
        output = SimpleNamespace(token_ids=ids, logprobs=logprobs, routed_experts=experts, finish_reason=reason)
        yield SimpleNamespace(outputs=[output])

    def sglang(self, request):
        """SGLang's TokenizerManager, to which /generate passes a request unchanged."""
        names = {"max_new_tokens": "max_tokens", "sampling_seed": "seed"}
        given = {names.get(name, name): value for name, value in request["sampling_params"].items()}
        given["routed_experts_prompt_start"] = request.get("routed_experts_start_len", 0)
        params = sampling_params(**given, logprobs=0 if request["return_logprob"] else None)
        ids, logprobs, experts, reason = self._sample(request["input_ids"], params)
        meta = {"finish_reason": {"type": reason}, "routed_experts": experts.astype(np.int32), **LABELS}
        if logprobs is not None:  # as verl's source notes, an empty answer can have one
            meta["output_token_logprobs"] = [[each, 0, None] for each in logprobs or [0.0]]
        return {"output_ids": ids, "meta_info": meta}

    async def handle(self, request):
        """The HTTP routes, with a gateway's labels."""
        self.bodies.append((request.path, body := await request.json()))
        if request.path == "/generate":
            answer = self.sglang(body)
            answer["meta_info"]["routed_experts"] = base64.b64encode(answer["meta_info"]["routed_experts"]).decode()
            return web.json_response(answer)
        if request.path == "/v1/completions":
            ids, values, experts, reason = self._sample(body["prompt"], completion_params(body))
            logprobs = {"token_logprobs": values}
        else:
            assert request.path == "/inference/v1/generate"
            params = sampling_params(**{"max_tokens": None} | body["sampling_params"])
            ids, values, experts, reason = self._sample(body["token_ids"], params)
            logprobs = {"content": [{"logprob": each} for each in values or ()]}
            for entry, token in zip(logprobs["content"], ids, strict=False):
                top = dict(candidates(token, entry["logprob"], params.logprobs)) if params.logprobs > 1 else {}
                entry["top_logprobs"] = [{"token_id": each, "logprob": max(top[each], -9999)} for each in top]
        np.save(file := io.BytesIO(), experts)
        choice = {"token_ids": ids, "finish_reason": reason, "logprobs": None if values is None else logprobs}
        choice["routed_experts"] = base64.b64encode(file.getvalue()).decode()
        return web.json_response({"choices": [choice], **LABELS})


def assert_same_calls(ours, theirs, but=()):
    """Where a framework sends no seed, each of our requests may have a random one."""
    drawn = []
    for our, their in zip(ours, theirs, strict=True):
        ignored = dict.fromkeys(but)
        if their["seed"] is None and our["seed"] is not None:
            assert our["seed"] >= 2**20, "a fixed seed"
            drawn.append(our["seed"])
            ignored["seed"] = None
        differences = {name: (our[name], their[name]) for name in our.keys() - ignored if our[name] != their[name]}
        assert not differences, differences
    assert ours
    assert len(set(drawn)) == len(drawn)


def plain(value):
    """Return a value that `==` can compare, with the dtypes of its arrays."""
    if isinstance(value, np.ndarray):
        return value.dtype.name, value.tolist()
    if hasattr(value, "row_lengths"):  # SkyRL's sampling masks
        return plain([value.top_k, value.row_lengths, value.token_ids, value.logprobs])
    if isinstance(value, dict):
        return {name: plain(each) for name, each in value.items()}
    return [plain(each) for each in value] if isinstance(value, list) else value
