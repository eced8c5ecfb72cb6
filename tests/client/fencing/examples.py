"""The code blocks of docs/fencing.md, the fence's migration, and tokens to call them with."""

import re
from pathlib import Path

from shard_coordinator.fencing import Token

DOCS = Path(__file__).parents[3] / "docs"
PAGE = (DOCS / "fencing.md").read_text()
BLOCKS = dict(re.findall(r"```(?:python|sql) (\w+)\n(.*?)```", PAGE, re.DOTALL))
(MIGRATION,) = re.findall(
    r"```sql migration\n(.*?)```", (DOCS / "upgrade.md").read_text(), re.DOTALL
)


def example(name, **variables):
    """The names that a Python block defines."""
    exec(compile(BLOCKS[name], f"fencing.md:{name}", "exec"), variables)  # noqa: S102 - our own page
    return variables


def token(epoch, key="a", namespace="jobs"):
    return Token(namespace, key, epoch)
