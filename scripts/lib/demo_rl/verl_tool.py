"""Tools for verl's ToolAgentLoop. A random model writes no tool call, so a parser makes one from every answer."""

from __future__ import annotations

import json
import zlib
from typing import Any

from verl.experimental.agent_loop.tool_parser import FunctionCall, ToolParser
from verl.tools.function_tool import function_tool
from verl.tools.schemas import ToolResponse


@function_tool  # type: ignore[untyped-decorator]
def count_letters(text: str) -> str:
    """Count the letters of a text.

    Args:
        text: Any text.
    """
    return str(sum(map(str.isalpha, text)))


@function_tool  # type: ignore[untyped-decorator]
def draw(text: str) -> ToolResponse:
    """Draw a text.

    Args:
        text: Any text.
    """
    from real_engines.vision_model import noise

    seed = zlib.crc32(text.encode())
    # The widths differ because verl's actor fails on a batch with images whose sequences all have one length.
    return ToolResponse(image=[noise(seed, 2, 2 + seed % 5)])


@ToolParser.register("always")
class AlwaysCalls(ToolParser):
    """Passes the whole answer to the tool."""

    tool = "count_letters"

    async def extract_tool_calls(self, responses_ids: list[int], _tools: Any = None) -> tuple[str, list[Any]]:
        """Return the answer's text and the call."""
        text = self.tokenizer.decode(responses_ids)
        return text, [FunctionCall(name=self.tool, arguments=json.dumps({"text": text}))]


@ToolParser.register("always_draws")
class AlwaysDraws(AlwaysCalls):
    """Calls the tool that answers with an image."""

    tool = "draw"
