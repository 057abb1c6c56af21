"""Run real daemons, hosts and other servers on this machine."""

from .nodes import COMMAND, READY, CommandError, LocalFleet, Node, clean_environment, free_port, termination_as_exit

__all__ = [
    "COMMAND",
    "READY",
    "CommandError",
    "LocalFleet",
    "Node",
    "clean_environment",
    "free_port",
    "termination_as_exit",
]
