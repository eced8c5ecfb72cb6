"""The script that starts a supervisor.

It skips the kit's `__init__`, whose imports would cost each supervisor 0.3 s and 30 MB.
"""

import os
import sys
import types

if __name__ == "__main__":
    kit = types.ModuleType("shard_coordinator")
    kit.__path__ = [os.path.dirname(os.path.dirname(__file__))]  # noqa: PTH120 - a slow import
    sys.modules[kit.__name__] = kit

    from shard_coordinator.command.supervisor import main

    main(sys.argv[1:])
