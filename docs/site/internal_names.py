"""A Griffe extension that removes the names in internal-names.txt from the Python reference."""

from pathlib import Path
from typing import Final

import griffe

NAMES: Final = [
    line
    for line in Path(__file__).with_name("internal-names.txt").read_text().splitlines()
    if line and not line.startswith("#")
]


class HideInternalNames(griffe.Extension):
    """Deletes members, and the arguments of constructors, before mkdocstrings shows them."""

    def on_package(self, *, pkg: griffe.Module, **_: object) -> None:
        """Edit the package, which Griffe has just loaded."""
        for name in NAMES:
            path, _bracket, argument = name.removesuffix(")").partition("(")
            if argument:
                # The blocking classes get their signatures only at run time.
                if argument in (parameters := _definition(pkg[path]).parameters):
                    del parameters[argument]
            else:
                parent, _dot, member = path.rpartition(".")
                # An inherited member goes with that of its base class.
                _definition(pkg[parent]).members.pop(member, None)


def _definition(found: griffe.Object | griffe.Alias) -> griffe.Object:
    return found.final_target if isinstance(found, griffe.Alias) else found
