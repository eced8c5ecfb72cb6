"""Certificates for the tests of TLS between Raft nodes.

Each fixture is a folder with `ca.pem`, and `NAME.pem` and `NAME.key` for each node.
"""

import shutil
from pathlib import Path

import pytest

from tests.consensus.certs import copy_certificates
from tests.rig.nodes import make_certificates


@pytest.fixture(scope="session")
def read_only_cert_dir(tmp_path_factory) -> Path:
    """The cluster's certificates, for the members n1 to n3 and the non-member n9."""
    if shutil.which("openssl") is None:
        pytest.skip("needs the openssl command")
    return make_certificates(tmp_path_factory.mktemp("own"), "n1", "n2", "n3", "n9")


@pytest.fixture
def cert_dir(read_only_cert_dir: Path, tmp_path: Path) -> Path:
    """A copy of the cluster's certificates, which the test may change."""
    return copy_certificates(read_only_cert_dir, tmp_path / "own")


@pytest.fixture(scope="session")
def other_ca_cert_dir(tmp_path_factory) -> Path:
    """Certificates for n1 and n2 from a CA that the cluster does not trust."""
    if shutil.which("openssl") is None:
        pytest.skip("needs the openssl command")
    return make_certificates(tmp_path_factory.mktemp("other"), "n1", "n2")
