"""Check the command line of slime or miles for settings that would not reach the fleet."""

from __future__ import annotations

import argparse
import sys
from typing import Any, Final

from .known_settings import flags_of, refuse_unknown

ROLLOUT_FLAGS: Final = r"^--(?!ci-|debug-|(load|save)-).*(rollout|sglang|sampling|logprobs)"
KNOWN: Final = """
    --rollout-temperature --rollout-top-p --rollout-top-k --rollout-stop --rollout-stop-token-ids --rollout-seed
    --rollout-skip-special-tokens --rollout-max-context-len --rollout-max-prompt-len --rollout-max-response-len
    --rollout-top-logprobs-num --rollout-sampling-logprobs-mode
    --use-rollout-routing-replay --use-rollout-indexer-replay --use-rollout-logprobs --use-rollout-entropy
    --recompute-logprobs-via-prefill --partial-rollout --mask-offpolicy-in-partial-rollout
    --num-rollout --start-rollout-id --rollout-batch-size --num-steps-per-rollout --rollout-shuffle
    --over-sampling-batch-size --dynamic-sampling-filter-path --disable-rollout-global-dataset
    --disable-rollout-trim-samples --rollout-function-path --rollout-sample-hook-path --rollout-sample-filter-path
    --rollout-all-samples-process-path --rollout-data-postprocess-path --custom-rollout-log-function-path
    --custom-eval-rollout-log-function-path --rollout-data-transport --rollout-submission-granularity
    --rollout-buffer-url --rollout-task-type --pin-rollout-manager-to-head
    --rollout-external --rollout-external-engine-addrs --rollout-external-router-pd

    --rollout-num-gpus --rollout-num-gpus-per-engine --offload-rollout --offload-rollout-level
    --rollout-health-check-interval --rollout-health-check-timeout --rollout-health-check-first-wait
    --no-sglang-lora-use-virtual-experts
"""
"""The rollout flags of the tested commits, and two of later miles whose top logprobs travel in its requests.

Those after the empty line only tune the framework's own engines.
"""


def check_known(framework: str, args: Any) -> None:
    """Raise BadInputError if a run on external engines changes a rollout flag that is not `KNOWN`."""
    if getattr(args, "rollout_external_engine_addrs", None):
        refuse_unknown(framework, flags_of(f"{framework}.utils.arguments", args, ROLLOUT_FLAGS), KNOWN)


def changed_engine_options(args: Any) -> dict[str, Any]:
    """Return the `--sglang-…` options of a run on external engines that differ from the installed SGLang's defaults."""
    kind = getattr(sys.modules.get("sglang.srt.server_args"), "ServerArgs", None)
    if kind is None or not getattr(args, "rollout_external_engine_addrs", None):
        return {}
    kind.add_cli_args(parser := argparse.ArgumentParser())
    defaults = {each.dest: parser.get_default(each.dest) for each in parser._actions}  # noqa: SLF001
    given = {name: getattr(args, f"sglang_{name}", default) for name, default in defaults.items()}
    return {name: value for name, value in given.items() if value != defaults[name]}
