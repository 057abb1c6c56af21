"""The command line that the scripts with targets share."""

import argparse
import math
from pathlib import Path

from .targets import MISSED


class Parser(argparse.ArgumentParser):
    """The options of the script called `name`, which include `--json`."""

    def __init__(self, name: str, description: str | None) -> None:
        super().__init__(f"scripts/{name}", None, description, formatter_class=argparse.RawDescriptionHelpFormatter)
        self.epilog = (
            "The environment is .venv, or $PATCHSWARM_VENV, and needs Python 3.11 or newer.\n"
            f"The exit code is 0 if every target is met, and {MISSED} if one is missed."
        )
        self.add_argument("--json", type=Path, metavar="FILE", help="also write the figures to FILE")

    def add_number(self, flag: str, default: float, meaning: str, least: int | None = None) -> None:
        """Add an option of the default's type, which must be above 0, or else at least `least`."""

        def number(text: str) -> float:
            value = type(default)(text)
            if not math.isfinite(value) or (value <= 0 if least is None else value < least):
                raise argparse.ArgumentTypeError("must be above 0" if least is None else f"must be at least {least}")
            return value

        self.add_argument(flag, type=number, default=default, metavar="N", help=f"{meaning} (default: {default:g})")
