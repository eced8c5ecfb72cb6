"""Builds TLS settings for tests of Raft nodes, and for clients that connect to them.

Each `folder` holds `ca.pem`, and `NAME.pem` and `NAME.key` for each node.
"""

import shutil
import ssl
from pathlib import Path

from coordinator.consensus import PeerCertificates
from tests.consensus.cluster import Cluster


def peer_certificates(folder, node, **names):
    """Return the certificate settings of `node`. `names` maps members to certificate names."""
    return PeerCertificates(
        ca=str(folder / "ca.pem"),
        certificate=str(folder / f"{node}.pem"),
        private_key=str(folder / f"{node}.key"),
        names=names,
    )


def copy_certificates(folder, to):
    """Copy a folder of certificates, so that a test can change them. Return the copy."""
    return Path(shutil.copytree(folder, to, dirs_exist_ok=True))


def tls_client_of(folder, node=None, version=ssl.TLSVersion.TLSv1_3):
    """Return a client TLS context, with the certificate of `node` or with none.

    It trusts any server, so that only the server's checks can fail the handshake.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.minimum_version = context.maximum_version = version
    if node is not None:
        context.load_cert_chain(folder / f"{node}.pem", folder / f"{node}.key")
    return context


class TlsCluster(Cluster):
    """In-process Raft nodes that connect over TLS, with their certificates from `folder`."""

    def __init__(self, folder, size=3, **settings):
        super().__init__(size, **settings)
        self.folder = folder

    def config(self, name, **changes):
        changes.setdefault("certificates", peer_certificates(self.folder, name))
        return super().config(name, **changes)
