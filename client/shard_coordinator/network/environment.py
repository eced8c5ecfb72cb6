"""Reads connection settings from the environment variables that `shardctl` also uses.

An empty variable counts as unset.
"""

import os
from collections.abc import Mapping
from typing import Final

from shard_coordinator._support.secret_values import Secret, hide
from shard_coordinator.network.endpoints import DEFAULT_PORT, parse_endpoints
from shard_coordinator.network.tls_files import TlsFiles
from shard_coordinator.network.token_file import TokenFile, TokenFileError

DEFAULT_ENDPOINT: Final = f"http://127.0.0.1:{DEFAULT_PORT}"
_TLS_VARIABLES: Final = ("SHARDCTL_CA_FILE", "SHARDCTL_CERTIFICATE", "SHARDCTL_KEY")


def connection_variables() -> dict[str, str]:
    """Return what the functions below read. The `repr` of `os.environ` would show the token."""
    names = ("SHARDCTL_ENDPOINTS", "SHARDCTL_TOKEN_FILE", *_TLS_VARIABLES)
    variables = {name: os.environ.get(name, "") for name in names}
    return variables | {"SHARDCTL_TOKEN": Secret(os.environ.get("SHARDCTL_TOKEN", ""))}


def read_endpoints(
    environ: Mapping[str, str], *, has_tls: bool, has_token: bool = False
) -> tuple[str, ...]:
    """Return the configured base URLs, or that of a local node. Raises ValueError."""
    text = environ.get("SHARDCTL_ENDPOINTS") or DEFAULT_ENDPOINT
    try:
        return parse_endpoints(text, has_tls=has_tls, has_token=has_token)
    except ValueError as error:
        raise ValueError(f"SHARDCTL_ENDPOINTS: {error}") from None


def read_token(environ: Mapping[str, str]) -> tuple[str | None, str | None]:
    """Return the token and the token file. At most one is set, and the file has precedence."""
    if token_file := environ.get("SHARDCTL_TOKEN_FILE"):
        try:
            TokenFile(token_file)
        except TokenFileError as error:
            raise TokenFileError(f"SHARDCTL_TOKEN_FILE: {error}") from None
        return None, token_file
    # A secret created from a file usually ends with a line break.
    return hide(environ.get("SHARDCTL_TOKEN", "").strip() or None), None


def read_tls(environ: Mapping[str, str]) -> TlsFiles | None:
    """Load the configured CA and client certificate. Raises ValueError."""
    ca_file, certificate, key = (environ.get(name) or None for name in _TLS_VARIABLES)
    if key is not None and certificate is None:
        raise ValueError("SHARDCTL_KEY requires SHARDCTL_CERTIFICATE")
    try:
        return load_tls(ca_file, certificate, key)
    except ValueError as error:
        raise ValueError(f"{', '.join(filter(environ.get, _TLS_VARIABLES))}: {error}") from None


def load_tls(ca_file: str | None, certificate: str | None, key: str | None) -> TlsFiles | None:
    """Load the files, or return None without a CA or certificate. Raises ValueError."""
    if ca_file is None and certificate is None:
        return None
    return TlsFiles(ca_file, certificate, key)
