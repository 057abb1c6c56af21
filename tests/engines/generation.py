"""Requests for each route that generates, and what those of the verl backend need."""

SAMPLING = {"temperature": 1.0, "top_p": 1.0, "top_k": -1, "logprobs": True}
PROMPT = "A prompt that is long enough to fill several blocks of the prefix cache. " * 4


def generation_requests(kind, prompt=PROMPT):
    common = {"model": "model", "temperature": 0}
    chat = common | {"messages": [{"role": "user", "content": prompt}], "max_tokens": 6}
    requests = {
        "/v1/completions": common | {"prompt": prompt, "max_tokens": 6},
        "/v1/chat/completions": chat,
        "/invocations": chat,
        "/v1/messages": chat,
        "/v1/responses": common | {"input": prompt, "max_output_tokens": 16, "store": False},
    }
    if kind == "vllm":
        body = {"token_ids": list(prompt.encode()), "sampling_params": {"max_tokens": 6, "temperature": 0}}
        return requests | {"/inference/v1/generate": body}
    return requests | {"/generate": {"text": prompt, "sampling_params": {"max_new_tokens": 6, "temperature": 0}}}


def result_of(answer):
    """Return what the model produced, without IDs and timestamps."""
    result = next(answer[key] for key in ("choices", "content", "output", "text", "scores") if key in answer)
    return result[0]["content"] if "output" in answer else result


async def published(ledger, step, version):
    await ledger.begin(step)
    await ledger.record(step, version)
    await ledger.make_due(step)
