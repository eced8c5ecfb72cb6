"""Reports clients that still present a credential that was recently removed or has expired.

A tokens file that lost an entry by mistake looks like a revocation, and stops the entry's clients.
"""

from typing import Final

from coordinator.api.auth.tokens import ENTRIES_MAX, TokenStore

RECENT_MS: Final = 3_600_000
"""How long after its removal or expiry a credential is recognized. This also limits how long the
holder of a revoked token can cause a warning."""
REPORT_MS: Final = 60_000
"""How long a rejected request is reported."""


class Revocations:
    """One node's rejections. A key is a token's hash or a certificate's name."""

    def __init__(self) -> None:
        self._removed: dict[bytes | str, tuple[str, int]] = {}
        """The label and the time of removal, oldest first."""
        self._rejected: dict[bytes | str, tuple[str, int]] = {}
        """The warning and the time of the latest rejection."""

    def replace(self, old: TokenStore, new: TokenStore, now_ms: int) -> None:
        """Remember the entries that a reload removed, and forget those that it restored."""
        removed = {key: value for key, value in self._removed.items() if key not in new.entries}
        removed |= {key: (label, now_ms) for key, label in old.missing_from(new).items()}
        self._removed = dict(list(removed.items())[-ENTRIES_MAX:])
        self._rejected = {
            key: value for key, value in self._rejected.items() if self._find(key, new, now_ms)
        }

    def record_rejection(self, key: bytes | str, tokens: TokenStore, now_ms: int) -> None:
        """Record a failed authentication. Keys that were never valid are ignored."""
        if warning := self._find(key, tokens, now_ms):
            self._rejected[key] = (warning, now_ms)

    def warnings(self, now_ms: int) -> list[str]:
        """Describe the credentials that were just rejected."""
        return sorted({text for text, at in self._rejected.values() if now_ms - at < REPORT_MS})

    def _find(self, key: bytes | str, tokens: TokenStore, now_ms: int) -> str | None:
        if key in self._removed:
            (label, ended_ms), cause = self._removed[key], "was removed from the tokens file"
        elif (entry := tokens.entries.get(key)) and entry.expires_at_ms is not None:
            label, ended_ms, cause = entry.caller.label, entry.expires_at_ms, "has expired"
        else:
            return None
        if not 0 <= now_ms - ended_ms < RECENT_MS:
            return None
        return (
            f"rejects clients that still use {label!r}, which {cause}"
            " (restore the entry, or update or stop those clients)"
        )
