"""Ask for completions on one keep-alive connection, and print a JSON line for each. It never repeats a request."""

import http.client
import json
import signal
import sys
import time
from dataclasses import asdict, dataclass

STREAM = "policy"
PROMPT = [3, 1, 4, 1, 5, 9, 2, 6]
REQUEST = {
    "model": STREAM,
    "prompt": PROMPT,
    "max_tokens": 4,
    "temperature": 0,
    "logprobs": 10,
    "return_tokens_as_token_ids": True,
}


@dataclass
class Answer:
    """`text` is the first word, which from the stand-in is the weights' digest. `logprobs` are the first token's."""

    sent_s: float
    ended_s: float = 0
    status: int = 0
    error: str = ""
    gateway: str = ""
    version: int = 0
    end_version: int = 0
    text: str = ""
    logprobs: dict | None = None


def complete(connection, **fields):
    answer, body = Answer(time.time()), b""
    try:
        connection.request(
            "POST", "/v1/completions", json.dumps(REQUEST | fields), {"Content-Type": "application/json"}
        )
        response = connection.getresponse()
        answer.status, answer.gateway = response.status, response.getheader("X-Patchswarm-Gateway", "")
        reply = json.loads(body := response.read())
        (choice,) = reply["choices"]
        answer.version, answer.end_version = reply["weight_version_start"], reply["weight_version_end"]
        answer.text = choice["text"].partition(" ")[0]
        answer.logprobs = (choice.get("logprobs") or {}).get("top_logprobs", [None])[0]
        if choice["finish_reason"] not in ("length", "stop"):
            answer.error = f"ended by {choice['finish_reason']}"
    except (OSError, http.client.HTTPException, ValueError, KeyError) as error:
        answer.error = body.decode(errors="replace") or repr(error)
        connection.close()
    answer.ended_s = time.time()
    return answer


def main(address, pause_s):
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    connection = http.client.HTTPConnection(address, timeout=120)
    while True:
        print(json.dumps(asdict(complete(connection))), flush=True)
        time.sleep(float(pause_s))


if __name__ == "__main__":
    main(*sys.argv[1:])
