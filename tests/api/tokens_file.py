"""Writes tokens files, which list the credentials that a node's API accepts.

Tests use them to run nodes with authentication. An entry has a label, the hash of a secret token, a
role and optional limits.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from coordinator.api.auth.tokens import generate_token, hash_token


class TokensFile:
    """A tokens file that is rewritten after each change. `tokens[label]` is the secret token."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.secrets: dict[str, str] = {}
        self._lines: dict[str, str] = {}

    def __getitem__(self, label: str) -> str:
        return self.secrets[label]

    def add(self, label: str, **fields: Any) -> str:
        """Add an entry with fields such as `role` and `namespaces`, and return its new secret."""
        secret = generate_token()
        self.secrets[label] = secret
        entry = {"sha256": hash_token(secret).hex(), **fields}
        self._lines[label] = ", ".join(f"{key} = {_to_toml(value)}" for key, value in entry.items())
        self.write()
        return secret

    def revoke(self, label: str) -> None:
        del self._lines[label]
        self.write()

    def write(self) -> None:
        lines = [f'"{label}" = {{ {fields} }}\n' for label, fields in self._lines.items()]
        self.path.write_text("[tokens]\n" + "".join(lines))
        self.path.chmod(0o600)

    @property
    def settings_toml(self) -> str:
        """The TOML that makes a node use this file."""
        return f'[security]\ntokens_file = "{self.path}"\n'

    def bearer(self, label: str) -> dict[str, str]:
        """Return the HTTP header that authenticates a request with this token."""
        return {"Authorization": f"Bearer {self[label]}"}


def write_tokens_file(folder: Path, **entries: Mapping[str, Any]) -> TokensFile:
    """Write `tokens.toml` with a token per keyword, such as `boss={"role": "operator"}`."""
    tokens = TokensFile(folder / "tokens.toml")
    tokens.write()
    for label, fields in entries.items():
        tokens.add(label, **fields)
    return tokens


def _to_toml(value: Any) -> str:
    if isinstance(value, list):
        return f"[{', '.join(map(_to_toml, value))}]"
    return f'"{value}"' if isinstance(value, str) else str(value)
