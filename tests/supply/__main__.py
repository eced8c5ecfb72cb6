"""Check the lock file or generate a bill of materials.

The lock file pins the version of each dependency. The bill of materials lists those packages in a
machine-readable form.

`python -m tests.supply check` compares configs/requirements.lock with pyproject.toml, and lists any
problems and exits with 1. `python -m tests.supply bill` writes the bill of materials to stdout.
Both work offline. `make audit` also queries a package index for known vulnerabilities.
"""

import argparse
import sys

from coordinator import __version__
from tests.supply.bill import bill_of_materials
from tests.supply.lock import LOCK, lock_problems, parse_lock, project_requirements


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.supply", description=__doc__)
    parser.add_argument("action", choices=("check", "bill"))
    action = parser.parse_args().action
    pins = parse_lock(LOCK.read_text())
    problems = lock_problems(pins, project_requirements())
    for line in problems:
        sys.stderr.write(f"{LOCK.name}: {line}\n")
    if problems:
        return 1
    if action == "bill":
        sys.stdout.write(bill_of_materials(pins, __version__))
    return 0


if __name__ == "__main__":
    sys.exit(main())
