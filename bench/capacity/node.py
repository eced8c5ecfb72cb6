"""A node that admits every join, to find the size at which it loses leases."""

import runpy
import sys

from coordinator.core.tracking import admission

if __name__ == "__main__":
    admission.SMALL_FLEET = sys.maxsize
    runpy.run_module("coordinator", run_name="__main__", alter_sys=True)
