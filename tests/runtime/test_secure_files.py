"""Accepted owners and permissions of key and token files."""

import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from coordinator.runtime.secure_files import (
    ACCESSIBLE_BY_OTHERS,
    WRITABLE_BY_OTHERS,
    SecureFileError,
    forbidden_bits,
    read_secure_file,
)

ROOTS = pytest.mark.skipif(os.geteuid() != 0, reason="only root owns files of root's")


def written(tmp_path: Path, mode: int) -> str:
    path = tmp_path / "file"
    path.write_bytes(b"secret")
    path.chmod(mode)
    return str(path)


@pytest.mark.parametrize("mode", [0o640, 0o604, 0o660, 0o644])
def test_an_own_key_readable_by_others_is_rejected(tmp_path: Path, mode: int) -> None:
    with pytest.raises(SecureFileError, match=r"chmod 600"):
        read_secure_file(written(tmp_path, mode), forbidden=ACCESSIBLE_BY_OTHERS, bytes_max=100)


@pytest.mark.parametrize("forbidden", [ACCESSIBLE_BY_OTHERS, WRITABLE_BY_OTHERS])
@pytest.mark.parametrize("mode", [0o644, 0o444])
def test_a_secret_on_a_read_only_mount_is_accepted_with_a_warning(
    tmp_path, monkeypatch, caplog, forbidden, mode
) -> None:
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_flag=os.ST_RDONLY))
    with pytest.raises(SecureFileError):
        read_secure_file(written(tmp_path, 0o666), forbidden=forbidden, bytes_max=6)
    assert read_secure_file(written(tmp_path, mode), forbidden=forbidden, bytes_max=6) == b"secret"
    assert "secret_readable_by_others" in caplog.text


@ROOTS
def test_a_root_owned_key_may_be_group_readable_unless_running_as_root(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Kubernetes mounts secrets owned by root, with mode 0440 and the pod's group."""
    path = written(tmp_path, 0o440)
    with pytest.raises(SecureFileError):
        read_secure_file(path, forbidden=ACCESSIBLE_BY_OTHERS, bytes_max=100)
    monkeypatch.setattr(os, "geteuid", lambda: 10_001)
    assert read_secure_file(path, forbidden=ACCESSIBLE_BY_OTHERS, bytes_max=100) == b"secret"
    for mode in (0o460, 0o444, 0o644):
        with pytest.raises(SecureFileError):
            read_secure_file(written(tmp_path, mode), forbidden=ACCESSIBLE_BY_OTHERS, bytes_max=100)


def test_a_file_of_hashes_may_be_read_by_a_group_whoever_owns_it(tmp_path: Path) -> None:
    assert read_secure_file(written(tmp_path, 0o640), forbidden=WRITABLE_BY_OTHERS, bytes_max=6)
    stat = Path(written(tmp_path, 0o640)).stat()
    assert forbidden_bits(stat, WRITABLE_BY_OTHERS) == WRITABLE_BY_OTHERS


@ROOTS
def test_root_is_advised_to_switch_user_instead_of_taking_the_file(tmp_path: Path) -> None:
    path = written(tmp_path, 0o600)
    os.chown(path, 65534, 65534)
    with pytest.raises(SecureFileError, match=r"user 65534.*user 0.*as the service user") as error:
        read_secure_file(path, forbidden=ACCESSIBLE_BY_OTHERS, bytes_max=100)
    assert "chown" not in str(error.value)
