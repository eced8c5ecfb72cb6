"""Loads the API's tokens and TLS files, and reloads them when they change.

A changed file is refused if it is invalid, or has a fault that the version in use does not have.
At start-up there is no version to keep, so a fault is only reported: the node can still vote.
"""

import asyncio
import contextlib
import hashlib
import logging
import time
from collections.abc import Awaitable, Callable
from typing import Final

from coordinator.api.auth.tls import ApiTls, TlsFileError, read_tls, stamps
from coordinator.api.auth.tokens import TokenFileError, TokenStore, read_tokens
from coordinator.config.settings import Settings, SettingsError
from coordinator.runtime.expiry import WARN_BEFORE_S, WARN_EVERY_S
from coordinator.runtime.secure_files import RETRY_REFUSED_S, file_stamp

log = logging.getLogger("coordinator.credentials")

CHECK_EVERY_S: Final = 1.0
"""How often the files are checked, and so how long a revoked token keeps working."""
_NO_ENTRY: Final = "has no unexpired entry, so nobody can use the API; add a token"


class Credentials:
    """A node's tokens and TLS contexts. Construction raises `SettingsError`."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._security = security = settings.security
        self._stamps = self._stat_files()
        errors: list[str] = []
        try:
            self.tokens = read_tokens(security.tokens_file) if security.tokens_file else None
        except TokenFileError as error:
            errors += error.errors
        try:
            self.tls = read_tls(settings)
        except TlsFileError as error:
            errors.append(str(error))
        if errors:
            raise SettingsError(tuple(errors))
        self.on_tokens: Callable[[TokenStore], None] = lambda _: None
        self.on_tls: Callable[[ApiTls], Awaitable[None]] = _ignore
        self._reload_requested = asyncio.Event()
        self._next_warning_at = 0.0
        self._refusals: dict[str, str] = {}
        """Why the files on disk are not in use, by the event that was logged."""
        self._faults_in_use = self._find_faults()

    @property
    def certificate_left_s(self) -> float | None:
        """Seconds until the API certificate expires, or None without one."""
        return None if self.tls.ends_at_s is None else self.tls.ends_at_s - time.time()

    @property
    def tokens_id(self) -> str | None:
        """A hash of the labels in use, which reveals a node with an outdated tokens file."""
        if self.tokens is None:
            return None
        return hashlib.sha256(" ".join(sorted(self.tokens.labels)).encode()).hexdigest()[:12]

    @property
    def faults(self) -> list[str]:
        """The refused reloads, and what is wrong with the credentials in use."""
        refusals = [f"reload refused: {reason}" for reason in self._refusals.values()]
        return refusals + self._faults_in_use

    def refresh(self) -> None:
        """Request a reload, even if the files look unchanged."""
        self._reload_requested.set()

    async def watch(self) -> None:
        """Reload changed files until cancelled. Returns at once if no file is configured."""
        retry_at = time.monotonic() + RETRY_REFUSED_S
        while self._has_files:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(CHECK_EVERY_S):
                    await self._reload_requested.wait()
            self._warn_of_expiry()
            is_forced = self._reload_requested.is_set()
            self._reload_requested.clear()
            previous, self._stamps = self._stamps, self._stat_files()
            is_due = time.monotonic() >= retry_at
            if not (is_forced or is_due or previous != self._stamps):
                continue
            retry_at = time.monotonic() + RETRY_REFUSED_S
            try:
                if is_forced or previous[0] != self._stamps[0] or "tokens_kept" in self._refusals:
                    await self._reload_tokens()
                is_refused = "api_certificates_kept" in self._refusals
                if is_forced or previous[1] != self._stamps[1] or is_refused:
                    await self._reload_tls()
                self._faults_in_use = await asyncio.to_thread(self._find_faults)
            except Exception:  # a bug must not stop later reloads
                log.exception("credentials_not_read")

    @property
    def _has_files(self) -> bool:
        security = self._security
        return bool(security.tokens_file or security.api_certificate or security.api_ca)

    def _find_faults(self) -> list[str]:
        faults = list(self.tls.faults().values())
        if self.tokens is not None and not _has_entries(self.tokens):
            faults.append(f"{self._security.tokens_file} {_NO_ENTRY}")
        return faults

    def _warn_of_expiry(self) -> None:
        left_s, now = self.certificate_left_s, time.monotonic()
        if left_s is not None and left_s < WARN_BEFORE_S and now >= self._next_warning_at:
            self._next_warning_at = now + WARN_EVERY_S
            path = self._security.api_certificate
            log.warning("api_certificate_ends file=%s days_left=%.1f", path, left_s / 86_400)

    def _stat_files(self) -> tuple[object, object]:
        path = self._security.tokens_file
        return (file_stamp(path) if path else None, stamps(self._security))

    async def _reload_tokens(self) -> None:
        path = self._security.tokens_file
        if self.tokens is None:
            return
        try:
            tokens = await asyncio.to_thread(read_tokens, path)  # parsing 1 MB takes a second
            refusal = None
            if _has_entries(self.tokens) and not _has_entries(tokens):
                refusal = f"{path} {_NO_ENTRY}"
        except TokenFileError as error:
            refusal = str(error)
        if refusal is not None:
            if self._is_new_refusal("tokens_kept", refusal):
                log.error("tokens_kept why=%r", refusal)
            return
        self._refusals.pop("tokens_kept", None)
        if removed := self.tokens.missing_from(tokens):
            log.warning(
                "tokens_removed file=%s labels=%s", path, ",".join(sorted(removed.values()))
            )
        self.tokens = tokens
        self.on_tokens(tokens)
        log.info("tokens_read file=%s known=%d", path, len(tokens.labels))

    async def _reload_tls(self) -> None:
        if not self._security.api_certificate and not self._security.api_ca:
            return
        try:
            tls = await asyncio.to_thread(read_tls, self._settings, replaces=self.tls)
        except TlsFileError as error:
            if self._is_new_refusal("api_certificates_kept", str(error)):
                log.error("api_certificates_kept why=%r", str(error))  # noqa: TRY400 - bad input
            return
        self._refusals.pop("api_certificates_kept", None)
        self.tls = tls
        await self.on_tls(tls)
        log.info("api_certificates_read file=%s", self._security.api_certificate)

    def _is_new_refusal(self, event: str, reason: str) -> bool:
        previous, self._refusals[event] = self._refusals.get(event), reason
        return reason != previous


def _has_entries(tokens: TokenStore) -> bool:
    return tokens.has_unexpired_entry(int(time.time() * 1000))


async def _ignore(_: ApiTls) -> None:
    """Do nothing: the default `on_tls` callback."""
