"""Measure what a step of 1 TB costs on the trainer's nodes."""

import sys
from pathlib import Path

PYTHON = ("env", f"PYTHONPATH={Path(__file__).parents[3]}", "OMP_NUM_THREADS=1", sys.executable, "-P")
"""The command line of a Python that finds these scripts."""
