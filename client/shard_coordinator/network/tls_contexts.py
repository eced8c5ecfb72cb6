"""TLS contexts that check the same, whichever class a library has put in `ssl.SSLContext`.

gevent, eventlet and `truststore` replace that class, at any time. `pip-system-certs` does so in
every process. A context that was created earlier then fails other libraries' `isinstance` checks,
and its setters recurse. One that `truststore` creates trusts the system's CAs beside those that it
was given, and cannot serve clients without a certificate.

A client without a CA file trusts the system's CAs, through `truststore` if that came first.
"""

import ssl
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from ssl import SSLContext as _Original
else:
    _Original = next(kind for kind in ssl.SSLContext.__mro__ if kind.__module__ == "ssl")


def _setting(name: str) -> Any:
    """Return the original property, with a setter that does not look up `ssl.SSLContext`."""
    return getattr(_Original, name).setter(getattr(_Original.__base__, name).__set__)


class StandardContext(_Original):
    """The standard library's context. It is for event loops: its sockets would block greenlets."""

    minimum_version = _setting("minimum_version")
    options = _setting("options")
    verify_flags = _setting("verify_flags")
    verify_mode = _setting("verify_mode")

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """Pass `isinstance(context, ssl.SSLContext)`, also after a later replacement."""
        return ssl.SSLContext


class DelegatingContext(StandardContext):
    """Leaves each handshake to `begin`. It trusts nothing itself.

    aiohttp pools connections by their context, so passing it a new one would abandon them all.
    """

    begin: Callable[..., ssl.SSLObject]

    def wrap_bio(self, *arguments: Any, **options: Any) -> ssl.SSLObject:
        """Begin a session. The event loop calls this for each new connection."""
        return self.begin(*arguments, **options)


def client_context(ca_file: str | None) -> ssl.SSLContext:
    """Return a default context that trusts only `ca_file`, or else the system's CAs.

    A class that loads CAs in its own way is used only for the system's. Others stay in use, because
    they let greenlets run while a socket waits.
    """
    kind = next(
        kind
        for kind in ssl.SSLContext.__mro__
        if getattr(kind, "load_verify_locations", None) is _Original.load_verify_locations
    )
    if ca_file is None or kind is ssl.SSLContext:
        return ssl.create_default_context(cafile=ca_file)
    context: ssl.SSLContext = (StandardContext if kind is _Original else kind)(
        ssl.PROTOCOL_TLS_CLIENT
    )
    context.verify_flags = ssl.create_default_context().verify_flags  # they vary by release
    context.load_verify_locations(ca_file)
    return context
