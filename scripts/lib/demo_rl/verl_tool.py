"""A tool for verl's ToolAgentLoop. A random model writes no tool call, so the parser makes one from every answer."""

from __future__ import annotations

import json
from typing import Any

from verl.experimental.agent_loop.tool_parser import FunctionCall, ToolParser
from verl.tools.function_tool import function_tool


@function_tool  # type: ignore[untyped-decorator]
def count_letters(text: str) -> str:
    """Count the letters of a text.

    Args:
        text: Any text.
    """
    return str(sum(map(str.isalpha, text)))


@ToolParser.register("always")
class AlwaysCalls(ToolParser):
    """Passes the whole answer to the tool."""

    async def extract_tool_calls(self, responses_ids: list[int], _tools: Any = None) -> tuple[str, list[Any]]:
        """Return the answer's text and the call."""
        text = self.tokenizer.decode(responses_ids)
        return text, [FunctionCall(name="count_letters", arguments=json.dumps({"text": text}))]
