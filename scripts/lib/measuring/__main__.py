"""Run the `main` of the module that the first argument names. A signal also stops the daemons that it has started."""

import importlib
import sys

from local_fleet import CommandError, termination_as_exit
from real_engines.launch import LaunchError

from patchswarm.daemon.errors import DaemonError

try:
    with termination_as_exit():
        sys.exit(importlib.import_module(sys.argv.pop(1)).main())
except (CommandError, DaemonError, LaunchError) as error:
    sys.exit(f"error: {error}")
