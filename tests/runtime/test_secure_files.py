"""`read_secure_file` rejects key and token files whose owner or permissions are unsafe.

`forbidden` is the set of mode bits that a file must not have. Private keys use
`ACCESSIBLE_BY_OTHERS`, which allows only the owner any access. Files of token hashes use
`WRITABLE_BY_OTHERS`, which also lets the group read.
"""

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

CONTENT = b"secret"
NEEDS_ROOT = pytest.mark.skipif(os.geteuid() != 0, reason="needs root to set the owner of a file")


def create_file(tmp_path: Path, mode: int) -> str:
    path = tmp_path / "file"
    path.write_bytes(CONTENT)
    path.chmod(mode)
    return str(path)


@pytest.mark.parametrize("mode", [0o640, 0o604, 0o660, 0o644])
def test_a_key_that_the_group_or_others_can_read_is_rejected(tmp_path: Path, mode: int) -> None:
    with pytest.raises(SecureFileError, match=r"chmod 600"):
        read_secure_file(
            create_file(tmp_path, mode), forbidden=ACCESSIBLE_BY_OTHERS, bytes_max=len(CONTENT)
        )


@pytest.mark.parametrize("forbidden", [ACCESSIBLE_BY_OTHERS, WRITABLE_BY_OTHERS])
@pytest.mark.parametrize("mode", [0o644, 0o444])
def test_a_secret_on_a_read_only_mount_is_accepted_with_a_warning(
    tmp_path, monkeypatch, caplog, forbidden, mode
) -> None:
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_flag=os.ST_RDONLY))
    with pytest.raises(SecureFileError):  # a mode that lets others write is still rejected
        read_secure_file(create_file(tmp_path, 0o666), forbidden=forbidden, bytes_max=len(CONTENT))
    assert (
        read_secure_file(create_file(tmp_path, mode), forbidden=forbidden, bytes_max=len(CONTENT))
        == CONTENT
    )
    assert "secret_readable_by_others" in caplog.text


@NEEDS_ROOT
def test_a_root_owned_key_may_be_group_readable_unless_running_as_root(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Kubernetes mounts secrets owned by root, with mode 0440 and the pod's group."""
    path = create_file(tmp_path, 0o440)
    with pytest.raises(SecureFileError):
        read_secure_file(path, forbidden=ACCESSIBLE_BY_OTHERS, bytes_max=len(CONTENT))
    monkeypatch.setattr(os, "geteuid", lambda: 10_001)  # any user but root
    assert read_secure_file(path, forbidden=ACCESSIBLE_BY_OTHERS, bytes_max=len(CONTENT)) == CONTENT
    for mode in (0o460, 0o444, 0o644):  # group-writable or world-readable
        with pytest.raises(SecureFileError):
            read_secure_file(
                create_file(tmp_path, mode), forbidden=ACCESSIBLE_BY_OTHERS, bytes_max=len(CONTENT)
            )


def test_a_file_of_token_hashes_may_be_group_readable(tmp_path: Path) -> None:
    path = create_file(tmp_path, 0o640)
    assert read_secure_file(path, forbidden=WRITABLE_BY_OTHERS, bytes_max=len(CONTENT)) == CONTENT
    # The file passes under the ordinary rule, and needs no exception for its owner.
    assert forbidden_bits(Path(path).stat(), WRITABLE_BY_OTHERS) == WRITABLE_BY_OTHERS


@NEEDS_ROOT
def test_root_reading_another_users_key_is_advised_to_switch_user_and_not_to_chown(
    tmp_path: Path,
) -> None:
    path = create_file(tmp_path, 0o600)
    os.chown(path, 65534, 65534)
    with pytest.raises(SecureFileError, match=r"user 65534.*user 0.*as the service user") as error:
        read_secure_file(path, forbidden=ACCESSIBLE_BY_OTHERS, bytes_max=len(CONTENT))
    assert "chown" not in str(error.value)
