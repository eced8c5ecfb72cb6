"""Finds the frameworks that the program has imported, and loads the support for them."""

import functools
import sys

from shard_coordinator._support.frameworks.protocol import Framework


def loaded_frameworks() -> list[Framework]:
    """Return those in use now. Do not keep the list, because any user code may import another."""
    frameworks = []
    if "django" in sys.modules or "asgiref" in sys.modules:  # its `Local` works without Django
        frameworks.append(_django())
    if "flask" in sys.modules:
        frameworks.append(_flask())
    return frameworks


@functools.cache
def _django() -> Framework:
    from shard_coordinator._support.frameworks.django.support import DJANGO  # noqa: PLC0415

    return DJANGO


@functools.cache
def _flask() -> Framework:
    from shard_coordinator._support.frameworks.flask.support import FLASK  # noqa: PLC0415

    return FLASK
