"""Makes all reads in a block linearizable, however many functions it calls for them."""

import contextlib
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Final

IS_LINEARIZABLE: Final = ContextVar("is_linearizable", default=False)


@contextlib.contextmanager
def linearizable_reads() -> Iterator[None]:
    """Within this block, a read includes every completed write, or raises `Unavailable`.

    Every wait needs this, because its caller may stop a machine next. The age of a node's last
    leader contact is not enough: one missed entry can be the one that ends a drain.
    """
    token = IS_LINEARIZABLE.set(True)
    try:
        yield
    finally:
        IS_LINEARIZABLE.reset(token)
