"""Opens TLS connections to workers' private ports.

A worker's address has the fingerprint of its certificate. A process that has taken over the port
is therefore sent nothing.
"""

import asyncio
import hashlib
import ssl
from collections.abc import Iterable
from functools import partial
from typing import Final

from shard_coordinator.link.addresses import WorkerAddress
from shard_coordinator.link.wire import Wire
from shard_coordinator.network.host_names import Address, host_name
from shard_coordinator.network.race import first_result
from shard_coordinator.network.tls_contexts import StandardContext


class Dialer:
    """Connects to workers, and offers them these protocols."""

    def __init__(self, protocols: Iterable[str]) -> None:
        self._context: Final = StandardContext(ssl.PROTOCOL_TLS_CLIENT)
        # The certificate is compared with the fingerprint in the address instead.
        self._context.check_hostname, self._context.verify_mode = False, ssl.CERT_NONE
        self._context.minimum_version = ssl.TLSVersion.TLSv1_3
        self._context.set_alpn_protocols(protocols)

    async def connect(self, address: str) -> Wire:
        """Return a connection to the worker that registered this address.

        Raises OSError, or ValueError if that is no worker's address. The caller sets a timeout.
        """
        target = WorkerAddress.parse(address)
        found = await host_name(target.host).resolve()
        wire = await first_result(found, partial(self._connect_at, target), discard=Wire.abort)
        if wire is None:
            raise ConnectionRefusedError("another process has the worker's port")
        return wire

    async def _connect_at(self, target: WorkerAddress, address: Address) -> Wire | None:
        """Connect to one address of the worker's host. Return None if another process is there."""
        _, wire = await asyncio.get_running_loop().create_connection(
            Wire, address.ip, target.port, ssl=self._context, server_hostname=target.host
        )
        certificate = wire.tls and wire.tls.getpeercert(binary_form=True)
        if hashlib.sha256(certificate or b"").digest() != target.fingerprint:
            wire.abort()
            return None
        return wire
