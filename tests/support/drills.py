"""Turn a story for the gateway simulator's `Drill` into a test."""

import itertools

import pytest
from gateway_simulator.drill import run_drill
from gateway_simulator.scenario import MODEL

ENGINES = ["vllm", "sglang"]
BOTH = [False, True]
ADAPTERS = (MODEL, "a", "b")

PAUSE = "/pause"
RESUME = ("/resume", "/continue_generation")
RELOAD = ("Reload", "reload_weights", "/update_weights_from_disk")
FLUSH = ("/reset_prefix_cache", "/flush_cache")
POLL = ("/weight_info", "/model_info")
LEASE = "POST /v1/streams/model/leases"
HASH = "POST /v1/streams/model/verify"

NOT_READY, UNAVAILABLE, MOVED = "WeightVersionNotReady", "EngineUnavailable", "WeightVersionMoved"


def drill(**options):
    """Run a story once for each combination of the options that are lists. It gets those that it has parameters for."""

    def decorate(story):
        own = story.__code__.co_varnames[1 : story.__code__.co_argcount]
        varied = {name: values for name, values in options.items() if isinstance(values, list)}
        cases = [dict(zip(varied, values, strict=True)) for values in itertools.product(*varied.values())]

        @pytest.mark.parametrize("case", cases, ids=lambda case: " ".join(f"{k}={v}" for k, v in case.items()))
        def test(case):
            settings = options | case
            arguments = {name: settings.pop(name) for name in own}
            run_drill(lambda run: story(run, **arguments), **settings)

        return test

    return decorate


def took(request, seconds):
    """Return whether a request has ended after about so long."""
    return request.ended_s is not None and abs(request.ended_s - request.sent_s - seconds) < 0.3
