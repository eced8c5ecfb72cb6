"""Makes the kit's loggers follow the settings of both `shard_coordinator` and `client`.

The loggers keep their released names, such as `client.router`. Each one gets the ancestors
`shard_coordinator.router`, `shard_coordinator` and `client`, in that order.
"""

import logging
from typing import Final

NAMES: Final = (
    "asgi", "assignments", "bodies", "callbacks", "command", "executor", "forks", "heartbeats",
    "jobs", "keeper", "keys", "leaving", "local", "name_lock", "router", "sampler", "signals",
    "stored", "table_file", "tls_files", "token_file",
)  # fmt: skip


class _KitLogger(logging.Logger):
    """Stays enabled if a logging configuration has only the package's name.

    `dictConfig` disables each existing logger whose name is not below a configured one.
    """

    @property
    def disabled(self) -> bool:
        if not vars(self).get("disabled", False):
            return False
        alias = self.parent
        if alias is None or alias.disabled or alias.parent is None:
            return True
        return not any(one.level or one.handlers for one in (alias, alias.parent))

    @disabled.setter
    def disabled(self, is_disabled: bool) -> None:
        vars(self)["disabled"] = is_disabled


def link_loggers() -> None:
    """Insert the package's loggers above the released ones."""
    released, package = logging.getLogger("client"), logging.getLogger("shard_coordinator")
    package.parent = released
    for name in NAMES:
        logger = released.getChild(name)
        logger.parent = package.getChild(name)
        if type(logger) is logging.Logger:  # not a class of the user's
            logger.__class__ = _KitLogger
    package.setLevel(package.level)  # clears the cached levels
