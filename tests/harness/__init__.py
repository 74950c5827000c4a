"""What the Python suites share: real nodes, client programs, waiting, and faults. See docs/internals/scenarios.md.

The modules imported here need only the standard library, and work without pytest.
"""

from harness.cluster import Cluster
from harness.dev import DevCluster
from harness.options import ROOT, options
from harness.ports import free_ports
from harness.programs import NotRun, Program, attempt, require_programs, run
from harness.waiting import TIMEOUT, wait_until

__all__ = [
    "ROOT", "TIMEOUT", "Cluster", "DevCluster", "NotRun", "Program",
    "attempt", "free_ports", "options", "require_programs", "run", "wait_until",
]
