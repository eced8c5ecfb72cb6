"""Reads a bearer token from a file and reloads it when the file changes.

If the file becomes unusable, the previous token stays in use and a warning is logged. The token
never appears in a log, error or `repr`.
"""

import logging
import os
import stat
from collections.abc import Callable
from pathlib import Path
from typing import Final

from shard_coordinator._support.clock import lease_now_s
from shard_coordinator._support.values import (
    expand_home,
)

_log: Final = logging.getLogger("client.token_file")

CHECK_INTERVAL_S: Final = 1.0  # one `stat` call per second
BYTES_MAX: Final = 4096
# Others must not be able to replace the token. They may read it, because Kubernetes mounts secrets
# with mode 0644 and Docker with 0444.
_FORBIDDEN: Final = stat.S_IWGRP | stat.S_IWOTH


class TokenFileError(ValueError):
    """The token file is unreadable, has unsafe permissions or contains no valid token."""


class TokenFile:
    """A reloading token file. The constructor raises `TokenFileError` if it is unusable."""

    def __init__(
        self, path: str | os.PathLike[str], *, monotonic: Callable[[], float] = lease_now_s
    ) -> None:
        self._path: Final = Path(expand_home(path))
        self._monotonic: Final = monotonic
        self._token = _read(self._path)
        self._stamp = _stamp(self._path)
        self._checked_at = monotonic()

    def __repr__(self) -> str:
        return f"TokenFile({str(self._path)!r})"

    def current(self) -> str:
        """Return the token, checking the file for changes at most once per second."""
        now = self._monotonic()
        if now - self._checked_at >= CHECK_INTERVAL_S:
            self._checked_at = now
            if _stamp(self._path) != self._stamp:
                self.renew()
        return self._token

    def renew(self) -> bool:
        """Reload the file and return whether the token changed."""
        self._stamp = _stamp(self._path)
        previous = self._token
        try:
            self._token = _read(self._path)
        except TokenFileError as error:
            _log.warning("token_kept why=%s", error)
        return self._token != previous


def _read(path: Path) -> str:
    try:
        with path.open("rb") as file:
            mode = stat.S_IMODE(os.fstat(file.fileno()).st_mode)
            data = file.read(BYTES_MAX + 1)
    except OSError as error:
        raise TokenFileError(f"the token file {path} cannot be read: {error.strerror}") from None
    if os.name == "posix" and mode & _FORBIDDEN:
        raise TokenFileError(
            f"the token file {path} has unsafe permissions (mode {mode:04o}); run: chmod 600 {path}"
        )
    token = data.decode("ascii", "replace").strip()
    # The token must be a valid header value. Do not put the file's content in the error.
    if len(data) > BYTES_MAX or not token or not token.isascii() or not token.isprintable():
        raise TokenFileError(
            f"the token file {path} must contain one line of printable ASCII,"
            f" at most {BYTES_MAX} bytes"
        )
    return token


def _stamp(path: Path) -> object:
    try:
        info = path.stat()
    except OSError:
        return None
    return info.st_mtime_ns, info.st_size, info.st_ino, info.st_mode
