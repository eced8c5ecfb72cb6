"""The one validation of the files that the settings name, for `--check`, start-up and reload."""

import os
from dataclasses import dataclass
from pathlib import Path

from coordinator.api.auth.credentials import Credentials
from coordinator.config.settings import Settings, SettingsError
from coordinator.consensus import ConsensusError, PeerCertificates, check_peers
from coordinator.consensus.transport.tls import Certificates


@dataclass(frozen=True, slots=True)
class Findings:
    """The result of `validate`."""

    errors: tuple[str, ...]
    """Why the node would not start, or would start without being able to serve clients."""
    warnings: tuple[str, ...] = ()


def validate(settings: Settings) -> Findings:
    """Check everything that a start would read, without opening a port or changing a file."""
    try:
        errors = load_credentials(settings).faults
    except SettingsError as error:
        errors = list(error.errors)
    folder, warnings = settings.storage.dir, []
    # A missing folder is no error: systemd or the container runtime may create its parent.
    if os.path.lexists(folder) and not (Path(folder).is_dir() and os.access(folder, os.W_OK)):
        errors.append(f"storage.dir: {folder} is not a folder that this user can write")
    try:
        warnings = check_peers(settings.node.name, settings.node.peers, folder)
    except ConsensusError as error:
        errors.append(str(error))
    return Findings(tuple(errors), tuple(warnings))


def load_credentials(settings: Settings) -> Credentials:
    """Check the Raft certificates and load the API's credentials. Raises SettingsError."""
    errors: tuple[str, ...] = ()
    if (files := peer_certificates(settings)) is not None:
        try:
            Certificates(files, settings.node.name)
        except ConsensusError as error:
            errors = (str(error),)
    try:
        credentials = Credentials(settings)
    except SettingsError as error:
        errors += error.errors
    if errors:
        raise SettingsError(errors)
    return credentials


def peer_certificates(settings: Settings) -> PeerCertificates | None:
    """Return the files of the Raft port, or None if it has no TLS."""
    security = settings.security
    if not security.peer_ca:
        return None
    return PeerCertificates(
        ca=security.peer_ca,
        certificate=security.peer_certificate,
        private_key=security.peer_key,
        names=security.peer_names,
    )
