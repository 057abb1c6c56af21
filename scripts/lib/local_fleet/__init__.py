"""Run real daemons, hosts and other servers on this machine."""

from .nodes import (
    COMMAND,
    CommandError,
    LocalFleet,
    Node,
    clean_environment,
    free_port,
    scratch,
    sha256_of_files,
    termination_as_exit,
)

__all__ = [
    "COMMAND",
    "CommandError",
    "LocalFleet",
    "Node",
    "clean_environment",
    "free_port",
    "scratch",
    "sha256_of_files",
    "termination_as_exit",
]
