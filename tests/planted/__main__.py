"""Plant each safety bug of bugs.toml in a copy of the tree, and show which test catches it.

This measures whether the tests notice real bugs. To *plant* a bug is to replace one piece of the
product's source. A bug's *check* is the test that must then fail; otherwise the bug has *survived*.
The exit status is 0 only if every bug is caught.
"""

# ruff: noqa: T201 - this command prints its results

import argparse
import sys
import tempfile
from pathlib import Path

from tests.planted.runner import (
    BUGS,
    InconclusiveError,
    copy_tree,
    plant_and_find_failing_test,
    require_checks_pass,
)


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.planted", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help="the bugs to plant (default: all)")
    names = parser.parse_args(arguments).names or list(BUGS)
    if unknown := [name for name in names if name not in BUGS]:
        parser.error(f"no bug {unknown[0]!r}; choose from {', '.join(BUGS)}")
    caught = 0
    with tempfile.TemporaryDirectory(prefix="planted-") as folder:
        tree = Path(folder)
        copy_tree(tree)
        try:
            require_checks_pass(tree, [BUGS[name] for name in names])
        except InconclusiveError as error:
            print(f"The checks must pass before a bug is planted: {error}")
            return 1
        for name in names:
            try:
                test = plant_and_find_failing_test(tree, BUGS[name])
            except InconclusiveError as error:
                result = f"INCONCLUSIVE: {error}"
            else:
                caught += test is not None
                result = f"caught by {test}" if test else f"SURVIVED {BUGS[name].check}"
            print(f"{name}: {result}", flush=True)
    print(f"{caught} of {len(names)} bugs caught")
    return int(caught < len(names))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
