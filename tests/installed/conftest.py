"""One Debian installation shared by these tests, because building it takes a minute or two.

The tests follow the deployment guide on a minimal Debian, whose root folder is `debian`. They build
the container image, and run the node as a systemd service.
"""

from pathlib import Path

import pytest

from tests.installed.debian import build_debian


@pytest.fixture(scope="session")
def debian(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Changes to it persist, so the image tests must run before the systemd tests."""
    return build_debian(tmp_path_factory.mktemp("debian"))
