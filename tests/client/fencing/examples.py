"""The code blocks of docs/fencing.md, and tokens to call them with."""

import re
from pathlib import Path

from shard_coordinator.fencing import Token

PAGE = (Path(__file__).parents[3] / "docs" / "fencing.md").read_text()
BLOCKS = dict(re.findall(r"```(?:python|sql) (\w+)\n(.*?)```", PAGE, re.DOTALL))


def example(name, **variables):
    """The names that a Python block defines."""
    exec(compile(BLOCKS[name], f"fencing.md:{name}", "exec"), variables)  # noqa: S102 - our own page
    return variables


def token(epoch, key="a", namespace="jobs"):
    return Token(namespace, key, epoch)
