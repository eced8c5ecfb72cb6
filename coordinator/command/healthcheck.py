"""`--ping`: a probe for container images without a shell.

It requests the local `/livez`, which does not depend on other nodes. Otherwise a supervisor would
restart every node during a network partition.
"""

import argparse
import http.client
import ssl
from typing import Final

from coordinator.command.settings_file import load_or_exit
from coordinator.config.settings import Settings

TIMEOUT_S: Final = 5.0

_WILDCARDS: Final = {"*": "127.0.0.1", "0.0.0.0": "127.0.0.1", "::": "::1"}  # noqa: S104 - keys


def main(arguments: argparse.Namespace) -> int:
    """Return the exit status: 0 if the node responds, or else 1."""
    return 0 if is_alive(load_or_exit(arguments)) else 1


def is_alive(settings: Settings, timeout_s: float = TIMEOUT_S) -> bool:
    """Whether the local node's API responds within the timeout."""
    host, port = settings.api_address
    host = _WILDCARDS.get(host, host)
    connection: http.client.HTTPConnection
    if settings.security.api_certificate:
        # Do not verify the certificate: it covers the node's public names only, and the request
        # carries no secret.
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        connection = http.client.HTTPSConnection(host, port, timeout=timeout_s, context=context)
    else:
        connection = http.client.HTTPConnection(host, port, timeout=timeout_s)
    try:
        connection.request("GET", "/livez")
        return connection.getresponse().status == http.client.OK
    except OSError, http.client.HTTPException:
        return False
    finally:
        connection.close()
