"""Parses the tokens file, and looks up credentials by token or certificate name.

The file stores only SHA-256 hashes. Tokens are long and random, so a slow hash would add nothing.
"""

import hashlib
import hmac
import re
import secrets
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from math import inf
from typing import Annotated, Final

from msgspec import Meta, Struct, field

from coordinator.api.auth.permissions import Caller, Role, Scope
from coordinator.config.loader import ErrorCollector, build
from coordinator.runtime.secure_files import WRITABLE_BY_OTHERS, SecureFileError, read_secure_file
from shard_coordinator._support.parsing.toml import parse_toml

PREFIX: Final = "shc_"
"""The start of every generated token, by which secret scanners recognize it."""
SECRET_BYTES: Final = 32
TOKEN_CHARACTERS_MAX: Final = 512
"""Longer tokens are rejected without hashing. Leaves room for tokens generated elsewhere."""
LABEL: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._@-]{0,63}")
FILE_BYTES_MAX: Final = 1 << 20
ENTRIES_MAX: Final = 2_000
"""Tokens and certificates per file, at about 200 bytes each."""

_Pattern = Annotated[str, Meta(pattern=r"^[A-Za-z0-9][A-Za-z0-9._:@-]{0,127}\*?$(?!\n)")]
_Patterns = Annotated[list[_Pattern], Meta(max_length=64)]


class _Entry(Struct, frozen=True, kw_only=True):
    """The role and limits of one token or certificate in the tokens file."""

    role: Role
    namespaces: _Patterns | None = None
    executors: _Patterns | None = None
    hosts: _Patterns | None = None
    capacity_max: Annotated[float, Meta(gt=0)] | None = None
    requests_per_s: Annotated[float, Meta(gt=0, le=1_000_000)] | None = None
    expires_at: datetime | None = None


class TokenEntry(_Entry, frozen=True, kw_only=True):
    """An entry of the `[tokens]` table."""

    sha256: Annotated[str, Meta(pattern=r"^[0-9a-f]{64}$(?!\n)")]


class _File(Struct, frozen=True, kw_only=True):
    """The schema of the tokens file."""

    tokens: dict[str, TokenEntry] = field(default_factory=dict)
    certificates: dict[str, _Entry] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Credential:
    """An accepted token or certificate."""

    caller: Caller
    digest: bytes = b""
    """The token's hash. Empty for a certificate."""
    requests_per_s: float | None = None
    """The rate limit on each node, if any."""
    expires_at_ms: int | None = None


class TokenFileError(Exception):
    """The tokens file cannot be used. `errors` lists each problem with its location."""

    def __init__(self, errors: tuple[str, ...]) -> None:
        super().__init__("; ".join(errors))
        self.errors = errors


class TokenStore:
    """The immutable contents of one version of the tokens file."""

    def __init__(
        self, tokens: Mapping[bytes, Credential], certificates: Mapping[str, Credential]
    ) -> None:
        self._by_digest = tokens
        self._by_name = certificates
        self.entries: Mapping[bytes | str, Credential] = dict(
            (*tokens.items(), *certificates.items())
        )
        """All credentials, by token hash or certificate name."""

    @property
    def labels(self) -> frozenset[str]:
        """The labels of all credentials."""
        return frozenset(credential.caller.label for credential in self.entries.values())

    def missing_from(self, other: TokenStore) -> dict[bytes | str, str]:
        """Return the label of each entry that `other` lacks. A token with a new hash is one."""
        return {
            key: old.caller.label for key, old in self.entries.items() if key not in other.entries
        }

    def has_unexpired_entry(self, now_ms: int) -> bool:
        """Whether any client can authenticate."""
        return any(_unless_expired(credential, now_ms) for credential in self.entries.values())

    def find_token(self, token: str, now_ms: int) -> Credential | None:
        """Return a token's credential, unless it is unknown or expired.

        The lookup is by hash, so its timing reveals nothing about valid tokens.
        """
        if len(token) > TOKEN_CHARACTERS_MAX:
            return None
        digest = hash_token(token)
        credential = self._by_digest.get(digest)
        if credential is None or not hmac.compare_digest(credential.digest, digest):
            return None
        return _unless_expired(credential, now_ms)

    def find_certificate(self, names: frozenset[str], now_ms: int) -> Credential | None:
        """Return a certificate's unexpired credential, if exactly one of its names matches."""
        matches = [self._by_name[name] for name in names if name in self._by_name]
        return _unless_expired(matches[0], now_ms) if len(matches) == 1 else None


def _unless_expired(credential: Credential, now_ms: int) -> Credential | None:
    is_expired = credential.expires_at_ms is not None and credential.expires_at_ms <= now_ms
    return None if is_expired else credential


def generate_token() -> str:
    """Return a new random token."""
    return PREFIX + secrets.token_urlsafe(SECRET_BYTES)


def hash_token(token: str) -> bytes:
    """Return a token's SHA-256 digest."""
    return hashlib.sha256(token.encode("utf-8", "surrogateescape")).digest()


def read_tokens(path: str) -> TokenStore:
    """Load a tokens file, or raise `TokenFileError`."""
    try:
        data = read_secure_file(path, forbidden=WRITABLE_BY_OTHERS, bytes_max=FILE_BYTES_MAX)
    except SecureFileError as error:
        raise TokenFileError((str(error),)) from None
    try:
        return parse_tokens(data.decode("utf-8-sig"))
    except UnicodeDecodeError:
        raise TokenFileError((f"{path} is not UTF-8",)) from None
    except TokenFileError as error:
        raise TokenFileError(tuple(f"{path}: {message}" for message in error.errors)) from None


def parse_tokens(text: str) -> TokenStore:
    """Parse the text of a tokens file, or raise `TokenFileError`."""
    try:
        tree = parse_toml(text)
    except ValueError as error:
        raise TokenFileError((str(error),)) from None
    if not tree:
        raise TokenFileError(("is empty; restore it, or list tokens under [tokens]",))
    errors = ErrorCollector()
    file: _File = build(_File, tree, "", errors)
    tokens: dict[bytes, Credential] = {}
    for label, entry in file.tokens.items():
        path = f"tokens.{label}"
        _check_entry(path, label, entry, errors)
        digest = bytes.fromhex(entry.sha256)
        if digest in tokens:
            errors.add(f"{path}.sha256", f"is already used by {tokens[digest].caller.label!r}")
        tokens[digest] = _credential(label, entry, digest)
    certificates: dict[str, Credential] = {}
    for name, certificate in file.certificates.items():
        _check_entry(f"certificates.{name}", name, certificate, errors)
        if name.lower() in certificates:
            errors.add(f"certificates.{name}", "appears twice (names are case-insensitive)")
        certificates[name.lower()] = _credential(name, certificate)
        if name in file.tokens:
            errors.add(f"certificates.{name}", "is also the label of a token")
    if len(file.tokens) + len(file.certificates) > ENTRIES_MAX:
        errors.add("tokens", f"more than {ENTRIES_MAX} entries")
    if errors.messages:
        raise TokenFileError(tuple(errors.messages))
    return TokenStore(tokens, certificates)


def _check_entry(path: str, label: str, entry: _Entry, errors: ErrorCollector) -> None:
    if label.startswith(PREFIX):  # labels appear in events and logs
        errors.add(path.partition(".")[0], "a label looks like a token; store only its sha256")
    elif not LABEL.fullmatch(label):
        errors.add(path, f"does not match {LABEL.pattern}")
    if entry.expires_at is not None and entry.expires_at.tzinfo is None:
        errors.add(f"{path}.expires_at", "needs an offset, such as Z")
    for limit in ("namespaces", "executors", "hosts"):
        if getattr(entry, limit) == []:
            errors.add(f"{path}.{limit}", "is empty; list names, or omit the key to allow all")
    if entry.role is Role.METRICS and entry.namespaces:
        errors.add(f"{path}.namespaces", "the metrics role cannot be limited to namespaces")
    if entry.role not in (Role.EXECUTOR, Role.WORKER):
        for limit in ("executors", "hosts", "capacity_max"):
            if getattr(entry, limit):
                errors.add(
                    f"{path}.{limit}",
                    f"applies only to the executor and worker roles, not {entry.role}",
                )


def _credential(label: str, entry: _Entry, digest: bytes = b"") -> Credential:
    caller = Caller(
        label,
        entry.role,
        Scope(tuple(entry.namespaces or ())),
        Scope(tuple(entry.executors or ())),
        Scope(tuple(entry.hosts or ())),
        inf if entry.capacity_max is None else entry.capacity_max,
    )
    expires_at = entry.expires_at
    return Credential(
        caller,
        digest,
        entry.requests_per_s,
        None
        if expires_at is None or expires_at.tzinfo is None
        else int(expires_at.timestamp() * 1000),
    )
