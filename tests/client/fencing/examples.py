"""Lets the fencing tests run the manual's own code.

`BLOCKS` has the code blocks of docs/fencing.md, by the name that follows the language in their
opening line. `MIGRATION` is the SQL in the changelog that upgrades the fence's table, in
which a store keeps the highest epoch that it has seen for each shard.
"""

import re
from pathlib import Path

from shard_coordinator.fencing import Token

DOCS = Path(__file__).parents[3] / "docs"
PAGE = (DOCS / "fencing.md").read_text()
BLOCKS = dict(re.findall(r"```(?:python|sql) (\w+)\n(.*?)```", PAGE, re.DOTALL))
(MIGRATION,) = re.findall(
    r"```sql migration\n(.*?)```", (DOCS.parent / "CHANGELOG.md").read_text(), re.DOTALL
)


def run_example(name, **variables):
    """Run the Python block `name` with these globals, and return the names that it defines."""
    exec(compile(BLOCKS[name], f"fencing.md:{name}", "exec"), variables)  # noqa: S102 - our own page
    return variables


def token(epoch, key="a", namespace="jobs"):
    """A fencing token: a shard, and the epoch under which a writer owns it."""
    return Token(namespace, key, epoch)
