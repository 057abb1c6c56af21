"""Give the API's errors and results the paths that they had in 0.5.0.

A pickle names a class by its path. Ray sends such values between processes of different releases, and checkpoints
store them.
"""

import sys


def use_released_path(module: str) -> None:
    """Make a module's classes say that they are in `daemon.client`, which forwards to them. Call it at its end.

    The module must not postpone its annotations, since they could no longer be resolved from the classes.
    """
    for each in vars(sys.modules[module]).values():
        if isinstance(each, type) and each.__module__ == module:
            each.__module__ = module.replace(".ipc.", ".client.")
