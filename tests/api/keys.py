"""Writes tokens files, which list the credentials that a node's API accepts.

An entry has a label, the hash of a secret token, a role and optional limits.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from coordinator.api.auth.tokens import generate_token, hash_token


class Keys:
    """A tokens file that is rewritten after each change. `keys[label]` is the secret token.

    For example, `Keys(folder, boss={"role": "operator"})` creates one token labelled `boss`.
    """

    def __init__(self, folder: Path, **lines: Mapping[str, Any]) -> None:
        self.path = folder / "tokens.toml"
        self.secrets: dict[str, str] = {}
        self._lines: dict[str, str] = {}
        self.write()
        for label, fields in lines.items():
            self.add(label, **fields)

    def __getitem__(self, label: str) -> str:
        return self.secrets[label]

    def add(self, label: str, **fields: Any) -> str:
        secret = generate_token()
        self.secrets[label] = secret
        entry = {"sha256": hash_token(secret).hex(), **fields}
        self._lines[label] = ", ".join(f"{key} = {toml(value)}" for key, value in entry.items())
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
    def settings(self) -> str:
        """The TOML that makes a node use this file."""
        return f'[security]\ntokens_file = "{self.path}"\n'

    def bearer(self, label: str) -> dict[str, str]:
        return {"Authorization": f"Bearer {self[label]}"}


def toml(value: Any) -> str:
    if isinstance(value, list):
        return f"[{', '.join(map(toml, value))}]"
    return f'"{value}"' if isinstance(value, str) else str(value)
