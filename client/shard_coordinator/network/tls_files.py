"""Loads a client's CA file and certificate, and reloads them when they change.

A context cannot forget a CA, so each change gives a new one. Files that do not load change nothing,
and are logged as `tls_files_kept`. Without a CA file, the system's or `SSL_CERT_FILE` is followed.

A file that is cut between two certificates does load, and looks like one from which the second was
removed. Three rules keep it from doing harm. Files are read only once their writer has paused, or
when those in use have failed. A change of the CAs closes no connection. And a new client
certificate that the nodes reject gives way to the previous one.
"""

import base64
import contextlib
import functools
import logging
import math
import os
import re
import ssl
import stat
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from shard_coordinator._support.parsing.values import expand_home
from shard_coordinator._support.secret_values import SecretBytes
from shard_coordinator.network.tls_contexts import client_context

_log: Final = logging.getLogger("shard_coordinator.tls_files")

CHECK_INTERVAL_S: Final = 1.0
SETTLE_S: Final = 2.0  # a file that was modified more recently may still grow
RETRY_S: Final = 10.0  # for files that did not load, and for a certificate that was rejected
_UNAUTHORIZED: Final = 401
# These count against a certificate only until it was accepted once. None is a closed connection,
# which is all that a client sees of a rejection in TLS 1.3. 429 replaces 401 after many failures.
_DOUBTFUL: Final = frozenset({None, 403, 429})
_PEM_BOUNDARY: Final = re.compile(rb"^-.*", re.MULTILINE)
_PEM_END: Final = re.compile(rb"-----END [A-Z0-9 ]+-----")
_PEM_CERTIFICATE: Final = re.compile(
    # OpenSSL skips a byte order mark before each certificate, as joined files have them.
    rb"^(?:\xef\xbb\xbf)?-----BEGIN [A-Z0-9 ]*CERTIFICATE-----([^-]*)",
    re.MULTILINE,
)


class _Stamp(NamedTuple):
    modified_at: float
    changed_at_ns: int
    size: int
    inode: int


class _Paths(NamedTuple):
    ca_file: str | None
    certificate: str | None
    key: str | None
    system_ca_file: str | None
    """The file that OpenSSL reads in place of `ca_file`."""

    def __str__(self) -> str:
        return ", ".join(filter(None, self[:3])) or str(self.system_ca_file)

    def stamps(self) -> list[_Stamp | None]:
        return [_stamp(path) for path in self if path]


class LoadedTls(NamedTuple):
    """A context, and the content of the files from which it was made."""

    context: ssl.SSLContext
    cas: set[bytes]
    """Each certificate that the context trusts, in Base64. It grows with the context."""
    chain: bytes | None


class TlsFiles:
    """PEM files for a client's `tls` option. The client reloads them when they change.

    With `ca_file`, a client trusts only that file, even if a library such as gevent or `truststore`
    has replaced `ssl.SSLContext`. A context that you pass instead decides by itself, and one from
    `truststore` adds the system's CAs. If a library makes aiohttp use another context, nothing is
    sent, and the error says so.

    Args:
        ca_file: The CAs of the nodes' certificates. The default is the system's CAs.
        certificate: A client certificate, followed by any intermediate CAs.
        key: Its private key, unless the file `certificate` contains it.

    Raises:
        ValueError: The files cannot be loaded.

    """

    def __init__(
        self,
        ca_file: str | os.PathLike[str] | None = None,
        certificate: str | os.PathLike[str] | None = None,
        key: str | os.PathLike[str] | None = None,
    ) -> None:
        if key and not certificate:
            raise ValueError("`key` requires `certificate`")
        system_ca_file = None if ca_file else ssl.get_default_verify_paths().cafile
        self._paths: Final = _Paths(*map(_absolute, (ca_file, certificate, key, system_ca_file)))
        self._stamps: Final = self._paths.stamps()
        try:
            self._loaded: Final = _load(self._paths, password=None)
        except OSError as error:
            raise ValueError(f"cannot load the TLS files ({self._paths}): {error}") from None


class TlsReloader:
    """Chooses the context for one transport's new connections. None means the system's CAs."""

    def __init__(
        self, files: TlsFiles | None, *, monotonic: Callable[[], float] = time.monotonic
    ) -> None:
        files = files or _system_files(ssl.get_default_verify_paths().cafile)
        self._paths, self._stamps, self._newest = files._paths, files._stamps, files._loaded  # noqa: SLF001
        self._monotonic: Final = monotonic
        self._check_at = -math.inf
        self._refused_stamps: list[_Stamp | None] = []
        self._retry_refused_at = -math.inf
        self._was_accepted = False  # the certificate of `_newest`
        self._previous: LoadedTls | None = None  # an accepted certificate, with no removed CA
        self._use_previous_until = -math.inf
        self._chains: Final = WeakKeyDictionary[ssl.SSLContext, bytes | None]()

    def current(self) -> LoadedTls:
        """Return what to connect with, checking the files for changes at most once per second."""
        now = self._monotonic()
        if now >= self._check_at:
            self._check_at = now + CHECK_INTERVAL_S
            self.reload(settle_s=SETTLE_S)
        if self._previous is not None and now < self._use_previous_until:
            return self._previous
        return self._newest

    @property
    def ca_file(self) -> str | None:
        """The file of the trusted CAs, or None for the system's."""
        return self._paths.ca_file

    def wrap_bio(self, *arguments: Any, **options: Any) -> ssl.SSLObject:
        """Begin a session with the current files, and remember its certificate."""
        loaded = self.current()
        session = loaded.context.wrap_bio(*arguments, **options)
        # A context of `truststore` only wraps the one that its sessions have.
        self._chains[session.context] = loaded.chain
        return session

    def has_untried_certificate(self) -> bool:
        """Whether the current certificate replaces an accepted one, and is not yet accepted."""
        is_newest = self.current() is self._newest
        return is_newest and self._previous is not None and not self._was_accepted

    def is_outdated(self, context: ssl.SSLContext) -> bool:
        """Whether a connection with this context has presented another client certificate.

        It must be replaced, because nodes reject its requests once that certificate expires.
        """
        chain = self.current().chain
        return self._chains.get(context, chain) != chain

    def observe_acceptance(self, used: LoadedTls) -> None:
        """Record that a node has authenticated a request."""
        self._was_accepted |= used.chain == self._newest.chain

    def should_repeat(self, used: LoadedTls, status: int | None) -> bool:
        """Record a status, or None for a closed connection. True if the certificate has changed."""
        if used.chain is None or not (status == _UNAUTHORIZED or status in _DOUBTFUL):
            return False
        if status == _UNAUTHORIZED:
            self.reload()
        is_rejected = status == _UNAUTHORIZED or not self._was_accepted
        if used is self._previous:
            self._use_previous_until = -math.inf
            if status == _UNAUTHORIZED:
                self._previous = None
        elif used is self._newest and is_rejected and self._previous is not None:
            why = f"the certificate in {self._paths.certificate} is not accepted"
            _log.warning("tls_files_kept why=%s", why)
            self._use_previous_until = self._monotonic() + RETRY_S
        return self.current().chain != used.chain

    def reload(self, *, settle_s: float = 0.0) -> None:
        """Load the files if they have changed, unless that was within the last `settle_s`."""
        stamps, now = self._paths.stamps(), self._monotonic()
        if stamps == self._stamps:
            return
        if stamps == self._refused_stamps and now < self._retry_refused_at:
            return
        if any(abs(time.time() - stamp.modified_at) < settle_s for stamp in stamps if stamp):
            return
        try:
            loaded = _load_changed(self._paths)
        except (OSError, ValueError) as error:
            if stamps != self._refused_stamps:
                _log.warning("tls_files_kept why=%s", f"cannot load {self._paths}: {error}")
            self._refused_stamps, self._retry_refused_at = stamps, now + RETRY_S
            return
        if self._paths.stamps() == stamps:  # no file was written meanwhile
            self._stamps = stamps
            self._replace(loaded)

    def _replace(self, loaded: LoadedTls) -> None:
        if loaded.chain != self._newest.chain:
            if self._was_accepted:
                self._previous = self._newest
            self._was_accepted, self._use_previous_until = False, -math.inf
        if self._previous is not None and self._previous.cas <= loaded.cas:
            _add_cas(self._previous, loaded.cas)
        else:
            self._previous = None  # its context trusts a CA that was removed
        self._newest = loaded
        _log.info("tls_files_read files=%s", self._paths)


@functools.lru_cache(maxsize=1)
def _system_files(_ca_file: str | None) -> TlsFiles:
    """Load the system's CAs once for all clients, because there are over a hundred."""
    return TlsFiles()


def _load(paths: _Paths, password: str | None) -> LoadedTls:
    context = client_context(paths.ca_file)
    if paths.ca_file is not None:
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # the CA may be an intermediate
    if paths.certificate is not None:
        context.load_cert_chain(paths.certificate, paths.key, password)
    bundle = _content(paths.ca_file or paths.system_ca_file) or b""
    blocks = _PEM_CERTIFICATE.findall(bundle)
    cas = {b"".join(block.split()) for block in blocks}
    return LoadedTls(context, cas, _content(paths.certificate))


def _add_cas(loaded: LoadedTls, cas: set[bytes]) -> None:
    """Extend a context that cannot be loaded again, because its key file has been replaced."""
    for ca in cas - loaded.cas:
        loaded.cas.add(ca)
        with contextlib.suppress(ssl.SSLError, ValueError):  # the system's file is not validated
            loaded.context.load_verify_locations(cadata=base64.b64decode(ca))


def _load_changed(paths: _Paths) -> LoadedTls:
    for path in filter(None, paths):
        content = _content(path)
        if content is None:
            raise ValueError(f"{path} is not a readable file")
        # OpenSSL ignores a cut in a BEGIN line, and every fault in the system's file.
        boundaries = _PEM_BOUNDARY.findall(content)
        if not boundaries or not _PEM_END.match(boundaries[-1]):
            raise ValueError(f"{path} is incomplete")
    return _load(paths, password="")  # with None, OpenSSL would prompt on the terminal


def _content(path: str | None) -> bytes | None:
    """Read a file. That of a certificate may have its private key too."""
    try:
        return SecretBytes(Path(path).read_bytes()) if path and _stamp(path) else None
    except OSError:
        return None


def _stamp(path: str) -> _Stamp | None:
    """Return None for a missing file, and for a pipe, which can be read only once."""
    try:
        info = Path(path).stat()
    except OSError:
        return None
    if not stat.S_ISREG(info.st_mode):
        return None
    return _Stamp(info.st_mtime, info.st_ctime_ns, info.st_size, info.st_ino)


def _absolute(path: str | os.PathLike[str] | None) -> str | None:
    """Allow for a later `chdir`. Links stay unresolved, because Kubernetes replaces them."""
    return str(Path(expand_home(path)).absolute()) if path else None
