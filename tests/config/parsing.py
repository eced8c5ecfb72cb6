"""Shared inputs of the settings tests, and the errors that invalid settings give."""

from pathlib import Path

import pytest

from coordinator.config.settings import (
    SettingsError,
    parse_settings,
)

CONFIGS = Path(__file__).parents[2] / "configs"
"""The folder of the example settings files."""


# The smallest valid settings file.
MINIMAL = """
storage.dir = ""
[node]
name = "n1"
peers = { n1 = "127.0.0.1:7071" }
"""


def parse_errors(text: str, **environ: str) -> list[str]:
    """Parse TOML text that must be invalid, and return all its errors."""
    with pytest.raises(SettingsError) as caught:
        parse_settings(text, environ)
    assert str(caught.value) == "\n".join(caught.value.errors)
    return list(caught.value.errors)


def assert_has_error(text: str, *, starting_with: str) -> None:
    errors = parse_errors(text)
    assert any(error.startswith(starting_with) for error in errors), errors
