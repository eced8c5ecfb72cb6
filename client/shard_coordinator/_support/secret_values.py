"""Keeps secrets from error trackers, which upload the `repr` of the variables in each frame.

The secrets are tokens, a client's private key, the passwords in a `SqlStore`'s URL, the proofs with
which web workers identify themselves, and the environment that is passed to a new process.
Libraries keep plain copies, so errors are raised without the frames of aiohttp, of a database
driver's login, and of `subprocess`.
"""

import os
import sys
from collections.abc import Mapping
from types import TracebackType
from typing import Final

_HIDDEN: Final = "<hidden>"


class Secret(str):
    """Text that `repr` hides. Whatever is derived from it is ordinary text again."""

    __slots__ = ()

    def __repr__(self) -> str:
        return _HIDDEN


class SecretBytes(bytes):
    """Bytes that `repr` and `str` hide."""

    __slots__ = ()

    def __repr__(self) -> str:
        return _HIDDEN

    __str__ = __repr__


def hide(text: str | None) -> str | None:
    """Return an optional text as a `Secret`."""
    return Secret(text) if text else text


def hidden_environment(environment: Mapping[str, str] | None = None) -> dict[str, str]:
    """Copy an environment, by default this process's. Any of its values may be a secret."""
    source = os.environ if environment is None else environment
    return {name: Secret(text) if type(text) is str else text for name, text in source.items()}


class HiddenFrames:
    """Removes the tracebacks of an error that leaves the block, and those of its causes.

    A library that was given a secret has plain copies in its variables, such as an encoded request.
    Clearing only the variables is not safe: it would close a suspended coroutine in a traceback.
    """

    def __enter__(self) -> None:
        self._callers_error = sys.exception()  # one that the program is handling, and still needs

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        pending, seen = [error], {id(self._callers_error)}
        while pending:
            if (one := pending.pop()) is not None and id(one) not in seen:
                seen.add(id(one))
                one.__traceback__ = None
                pending += one.__cause__, one.__context__
