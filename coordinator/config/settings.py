"""The node's settings: schema, loading and validation.

All invalid and unknown keys are reported together. Validation opens no sockets and resolves no
names, so it gives the same result on every machine.
"""

import ipaddress
import re
from collections.abc import Callable, Mapping
from enum import StrEnum
from pathlib import Path
from typing import Annotated, Final
from urllib.parse import urlsplit

from msgspec import Meta, Struct, field
from msgspec.structs import asdict, replace

from coordinator.config.loader import ErrorCollector, build, override
from coordinator.config.policy import PolicyFields, contradictions, merged
from coordinator.core.model.policy import Policy, ShardCount
from coordinator.core.model.types import NamespaceKind, kind_error
from shard_coordinator._support.parsing.hosts import is_loopback, split_address
from shard_coordinator._support.parsing.toml import parse_toml
from shard_coordinator._support.parsing.values import (
    expand_home,
)

DEFAULT_API_PORT: Final = 7070
NODE_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
NAMESPACE_NAME: Final = re.compile(r"[a-z0-9][a-z0-9._-]{0,62}")
_FILE_BYTES_MAX: Final = 1 << 20
"""Size limit of the settings file. It rejects a wrong path, such as a large log file, before
parsing it."""


class LogLevel(StrEnum):
    """The minimum severity that is logged."""

    DEBUG = "debug"
    INFO = "info"
    WARNING = "warning"
    ERROR = "error"


class LogFormat(StrEnum):
    """The format of log lines."""

    TEXT = "text"
    JSON = "json"


class NodeSettings(Struct, frozen=True, kw_only=True):
    """The node's name and the cluster's members."""

    name: str = ""
    """This node's name, which is required. The empty default lets validation continue and report
    other errors too."""
    peers: dict[str, str] = field(default_factory=dict)
    """Raft address ("host:port") of each member by name, including this node."""
    raft_bind: str = ""
    """Raft listen address, if it differs from the address in `peers`."""


class ApiSettings(Struct, frozen=True, kw_only=True):
    """Listen address and public URL of the HTTP API."""

    bind: str = f"127.0.0.1:{DEFAULT_API_PORT}"
    advertised_url: str = ""
    """The URL at which clients and other nodes reach this API. Defaults to `http(s)://<bind>`.
    Required if `bind` is a wildcard address."""
    trusted_proxies: tuple[str, ...] = ()
    """Addresses or networks of reverse proxies whose `X-Forwarded-For` header is trusted."""


class StorageSettings(Struct, frozen=True, kw_only=True):
    """Where the state is persisted."""

    dir: str = ""
    """Journal directory, not shared with other nodes. If empty, state is kept only in memory. The
    settings must name it, even as empty; see `_check_storage`."""


class SecuritySettings(Struct, frozen=True, kw_only=True):
    """TLS and authentication. Certificates and keys are paths of PEM files."""

    peer_ca: str = ""
    """CA that signs member certificates. Enables TLS on the Raft port."""
    peer_certificate: str = ""
    """This node's Raft certificate, valid for both server and client authentication."""
    peer_key: str = ""
    """Private key of `peer_certificate`, readable only by the node's user."""
    peer_names: dict[str, str] = field(default_factory=dict)
    """DNS name in each member's certificate, if it differs from the member's name."""
    tokens_file: str = ""
    """TOML file of tokens and their permissions. If empty, every request is allowed."""
    api_certificate: str = ""
    """Certificate chain of the API. Enables TLS on the API port."""
    api_key: str = ""
    """Private key of `api_certificate`, readable only by the node's user."""
    api_ca: str = ""
    """CA that signs the other nodes' API certificates. Defaults to the system's CAs."""
    api_client_ca: str = ""
    """CA that signs the client certificates listed in `tokens_file`."""
    insecure: bool = False
    """Allow unprotected ports on addresses other than loopback."""


class LogSettings(Struct, frozen=True, kw_only=True):
    """Log level and format. Logs go to stderr."""

    level: LogLevel = LogLevel.INFO
    format: LogFormat = LogFormat.TEXT


class LimitSettings(Struct, frozen=True, kw_only=True):
    """Per-node limits on the resources that API clients can use."""

    connections: Annotated[int, Meta(ge=1, le=1_000_000)] = 20_000
    """Open connections. The default is twice `watch_waiters`, to leave room beside long polls. Each
    uses about 40 KiB, 65 KiB with TLS, and 200 KiB with TLS during a flood of rejected requests."""
    connections_per_address: Annotated[int, Meta(ge=1, le=1_000_000)] = 10_000
    """Open connections from one address; trusted proxies are exempt. The default is half of
    `connections`, so that one machine cannot use them all."""
    suspects_per_s: Annotated[float, Meta(gt=0, le=1_000_000)] = 100.0
    """New connections accepted per second, newest first, from all throttled addresses together. An
    address is throttled after 300 rejections in a minute. The default costs 5 % of a core and still
    admits valid clients at such an address in seconds."""
    watch_waiters: Annotated[int, Meta(ge=1, le=1_000_000)] = 10_000
    """Open long polls. Measured: 8,000 see a change within 0.5 s."""
    header_timeout_s: Annotated[float, Meta(gt=0, le=60)] = 5.0
    """Time allowed for the headers of a connection's first request."""
    body_timeout_s: Annotated[float, Meta(gt=0, le=600)] = 10.0
    """Time allowed for a request body. The largest body, 16 MiB, then needs 13 Mbit/s."""
    body_bytes: Annotated[int, Meta(ge=16 << 20, le=1 << 36)] = 128 << 20
    """Total size of buffered request bodies; further requests get 429. The default holds eight of
    the largest bodies, or 3,000 heartbeats with 1,000 loads each."""
    answer_timeout_s: Annotated[float, Meta(gt=0, le=600)] = 60.0
    """Time allowed to read a response. A million-shard routing table (45 MB) needs 6 Mbit/s."""
    answer_bytes: Annotated[int, Meta(ge=1 << 20, le=1 << 36)] = 256 << 20
    """Total size of large responses being sent, counting shared ones once; further requests get
    429. The default holds a few million-shard routing tables."""
    shutdown_timeout_s: Annotated[float, Meta(gt=0, le=60)] = 3.0
    """How long a stopping node waits for requests in progress; long polls are released first."""


class NamespaceSettings(Struct, frozen=True, kw_only=True):
    """A namespace that each new leader creates if it does not exist."""

    kind: NamespaceKind
    shard_count: ShardCount | None = None
    policy: PolicyFields = field(default_factory=PolicyFields)


class Settings(Struct, frozen=True, kw_only=True):
    """All settings of a node."""

    node: NodeSettings = field(default_factory=NodeSettings)
    api: ApiSettings = field(default_factory=ApiSettings)
    storage: StorageSettings = field(default_factory=StorageSettings)
    security: SecuritySettings = field(default_factory=SecuritySettings)
    log: LogSettings = field(default_factory=LogSettings)
    limits: LimitSettings = field(default_factory=LimitSettings)
    namespaces: dict[str, NamespaceSettings] = field(default_factory=dict)

    @property
    def api_address(self) -> tuple[str, int]:
        """Host and port that the API listens on."""
        return split_address(self.api.bind)

    @property
    def api_url(self) -> str:
        """The URL under which other nodes and clients reach this node's API."""
        scheme = "https" if self.security.api_certificate else "http"
        return self.api.advertised_url.rstrip("/") or f"{scheme}://{self.api.bind}"


class SettingsError(Exception):
    """The settings are invalid. `errors` lists each problem as "path: message"."""

    def __init__(self, errors: tuple[str, ...]) -> None:
        super().__init__("\n".join(errors))
        self.errors = errors


def load_settings(path: str | Path, environ: Mapping[str, str]) -> Settings:
    """Read a settings file and apply environment overrides. Raises SettingsError."""
    return parse_settings(_read_text(Path(expand_home(path))), environ)


def parse_settings(text: str, environ: Mapping[str, str]) -> Settings:
    """Parse settings and apply environment overrides. Raises SettingsError."""
    try:
        tree = parse_toml(text)
    except ValueError as error:
        raise SettingsError((str(error),)) from None
    errors = ErrorCollector()
    override(tree, environ, errors)
    settings: Settings = build(Settings, tree, "", errors)
    for check in _CHECKS:
        check(settings, errors)
    _check_storage(tree.get("storage", {}), errors)
    if errors.messages:
        raise SettingsError(tuple(errors.messages))
    return replace(
        settings, storage=_expand_paths(settings.storage), security=_expand_paths(settings.security)
    )


def _expand_paths[Section: Struct](section: Section) -> Section:
    """Expand `~` in a section whose strings are all paths."""
    paths = {key: expand_home(path) for key, path in asdict(section).items() if type(path) is str}
    return replace(section, **paths)


def url_error(url: str) -> str | None:
    """Return an error message if `url` is not a valid API URL, else None."""
    try:
        parts = urlsplit(url)
        has_host = bool((parts.hostname or "").strip())
        is_usable = parts.scheme in {"http", "https"} and has_host and parts.port != 0
    except ValueError:
        is_usable = False
    if not is_usable or parts.path.rstrip("/") or parts.query or parts.fragment or parts.username:
        return f"{url!r} is not http(s)://HOST[:PORT]"
    return None


def _read_text(path: Path) -> str:
    try:
        with path.open("rb") as file:
            data = file.read(_FILE_BYTES_MAX + 1)
        if len(data) > _FILE_BYTES_MAX:
            raise SettingsError((f"is larger than {_FILE_BYTES_MAX} bytes",))
        return data.decode("utf-8-sig")
    except OSError as error:
        raise SettingsError((f"cannot be read: {error.strerror or error}",)) from None
    except UnicodeDecodeError:
        raise SettingsError(("is not UTF-8",)) from None


def _check_node(settings: Settings, errors: ErrorCollector) -> None:
    node = settings.node
    if not node.name:
        errors.add("node.name", "is missing")
    elif not NODE_NAME.fullmatch(node.name):
        errors.add("node.name", f"{node.name!r} does not match {NODE_NAME.pattern}")
    elif not node.peers:
        errors.add("node.peers", "is missing")
    elif node.name not in node.peers:
        errors.add(f"node.peers.{node.name}", "is missing: node.peers must include this node")
    if node.raft_bind:
        try:
            split_address(node.raft_bind)
        except ValueError as error:
            errors.add("node.raft_bind", str(error))
    seen: dict[tuple[str, int], str] = {}
    for name, address in node.peers.items():
        path = f"node.peers.{name}"
        if not NODE_NAME.fullmatch(name):
            errors.add(path, f"{name!r} does not match {NODE_NAME.pattern}")
        try:
            parts = split_address(address)
        except ValueError as error:
            errors.add(path, str(error))
            continue
        if parts in seen:
            errors.add(path, f"has the same address as node.peers.{seen[parts]}")
        seen[parts] = name


def _check_api(settings: Settings, errors: ErrorCollector) -> None:
    for network in settings.api.trusted_proxies:
        try:
            ipaddress.ip_network(network, strict=False)
        except ValueError:
            errors.add(
                "api.trusted_proxies",
                f"{network!r} is not an IP address or a network like 10.0.0.0/24",
            )
    try:
        host, _ = split_address(settings.api.bind)
    except ValueError as error:
        errors.add("api.bind", str(error))
        return
    url = settings.api.advertised_url
    if not url:
        if host in {"*", "0.0.0.0", "::"}:  # noqa: S104 - compared, not bound
            errors.add("api.advertised_url", f"is required because api.bind is a wildcard ({host})")
        return
    if problem := url_error(url):
        errors.add("api.advertised_url", problem)
    elif settings.security.api_certificate and not url.startswith("https://"):
        errors.add("api.advertised_url", "must be https:// because security.api_certificate is set")


def _check_storage(section: object, errors: ErrorCollector) -> None:
    """Require a choice of `storage.dir` in the section as it was written.

    No default is safe. Without a journal, a restart of all nodes loses confirmed changes. With a
    default folder, nodes in containers without volumes lose their journals, and with them their
    quorum. An empty variable is no choice: it usually comes from another one that was not set.
    """
    if isinstance(section, dict) and "dir" not in section:
        errors.add(
            "storage.dir",
            "is missing: set it to a lasting folder for this node's journal, such as"
            ' "/var/lib/shard-coordinator/journal". "" keeps the state only in memory, where a'
            " restart of all nodes loses it",
        )
    elif (text := errors.texts.get("storage.dir")) is not None and not text.strip():
        errors.add("storage.dir", "is empty: give the variable a folder, or unset it")


def _check_exposure(settings: Settings, errors: ErrorCollector) -> None:
    """Reject unprotected ports outside loopback, unless `security.insecure` is set."""
    if settings.security.insecure:
        return
    unprotected, node, security = {}, settings.node, settings.security
    missing = [key for key in ("tokens_file", "api_certificate") if not getattr(security, key)]
    if missing:
        named = " and ".join(f"security.{key}" for key in missing)
        unprotected["api.bind"] = (settings.api.bind, f"lacks {named}")
    if not settings.security.peer_ca:
        weakness = "lacks security.peer_ca"
        if node.raft_bind:
            unprotected["node.raft_bind"] = (node.raft_bind, weakness)
        elif node.name in node.peers:
            unprotected[f"node.peers.{node.name}"] = (node.peers[node.name], weakness)
    for path, (address, weakness) in unprotected.items():
        try:
            host, _ = split_address(address)
        except ValueError:
            continue  # reported by another check
        if not is_loopback(host):
            errors.add(
                path,
                f"{host} is not loopback and {weakness}, so anyone on the network could move"
                " shards. Secure the port, or set security.insecure = true on a trusted network",
            )


def _check_certificates(settings: Settings, errors: ErrorCollector) -> None:
    """Check that TLS settings are complete and that certificate names are unique."""
    security, peers = settings.security, settings.node.peers
    files = {
        "peer_ca": security.peer_ca,
        "peer_certificate": security.peer_certificate,
        "peer_key": security.peer_key,
    }
    given = [key for key, path in files.items() if path]
    for key in files:
        if given and key not in given:
            errors.add(f"security.{key}", f"is required with security.{given[0]}")
    if bool(security.api_certificate) != bool(security.api_key):
        missing = "api_key" if security.api_certificate else "api_certificate"
        given_key = "api_certificate" if security.api_certificate else "api_key"
        errors.add(f"security.{missing}", f"is required with security.{given_key}")
    for key in ("api_certificate", "tokens_file"):
        if security.api_client_ca and not getattr(security, key):
            errors.add(f"security.{key}", "is required with security.api_client_ca")
    for member in security.peer_names:
        if member not in peers and not settings.storage.dir:  # with a journal, it may be added
            errors.add(f"security.peer_names.{member}", "is not listed in node.peers")
    seen: dict[str, str] = {}
    for member in peers if given else ():
        name = security.peer_names.get(member, member).lower()
        if name in seen:
            errors.add(
                f"security.peer_names.{member}",
                f"{name!r} is already used by {seen[name]} (names are case-insensitive)",
            )
        seen[name] = member


def _check_namespaces(settings: Settings, errors: ErrorCollector) -> None:
    for name, namespace in settings.namespaces.items():
        path = f"namespaces.{name}"
        if not NAMESPACE_NAME.fullmatch(name):
            errors.add(path, f"{name!r} does not match {NAMESPACE_NAME.pattern}")
        if namespace.kind is NamespaceKind.FIXED and namespace.shard_count is None:
            errors.add(f"{path}.shard_count", "is missing: a fixed namespace needs it")
        if namespace.kind is NamespaceKind.OPEN and namespace.shard_count is not None:
            errors.add(f"{path}.shard_count", "is not allowed for an open namespace")
        policy = merged(Policy(), namespace.policy)
        if error := kind_error(namespace.kind, policy):
            errors.add(f"{path}.policy.idle_shard_ttl_s", error)
        for key, message in contradictions(policy):
            errors.add(f"{path}.policy.{key}", message)


_CHECKS: Final[tuple[Callable[[Settings, ErrorCollector], None], ...]] = (
    _check_node,
    _check_api,
    _check_exposure,
    _check_certificates,
    _check_namespaces,
)
