"""Run the drills of the folder daemon_drills. See docs/internals/simulator.md.

To print a drill's trace: PYTHONHASHSEED=0 PYTHONPATH=scripts/lib:tests python -P THIS_FILE NAME
"""

import sys

import pytest
from daemon_simulator.runner import run_all
from simulation import worker
from simulation.daemon_drills import DRILLS

simulator = worker.fixture(__file__)


@pytest.mark.extended
@pytest.mark.parametrize("name", DRILLS)
def test_drill(simulator, name):
    assert not simulator(name)


def run(name):
    (outcome,) = run_all([DRILLS[name]])
    return outcome.violation, outcome.trace


if __name__ == "__main__":
    worker.serve(run, sys.argv[1:])
