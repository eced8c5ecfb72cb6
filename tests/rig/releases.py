"""Unpacks an earlier release from git history, so that tests can run it beside the current code."""

import subprocess
from pathlib import Path
from typing import Final

RELEASE_COMMITS: Final = {
    "0.1.0": "0f3641fd0f929ee8e7504a02b756cf990acedfc3",
    "0.2.0": "78666a02ef7a4a495e274d61a4ed71f321e734f2",
    "0.3.0": "b1cf4be9a07e5681f4efbd28481520fa70a94725",
    "0.4.0": "d4d40a171a895da1472435c2dea600498ac60823",
    "0.5.0": "50a2b94d8bd0aadfa156598128dbc1a2c9800200",
    "0.6.0": "68207eaef0e5382dbe6d6d9dfb11fce24ad14124",
    "0.7.0": "d3bf987ba88e0dd3ebaa25a1defe67e6b0af9246",
    "0.8.0": "ab0b6d28c1a73675d81f7c9c9b400e07a0229591",
    "0.9.0": "da855907230515a71cd5f6ba42b2b3c1e7c0bc35",
    "0.10.0": "e584f4fa8c4cda8b2a1da5dd1a089a5cc2ca3b6d",
    "0.11.0": "47f3ece0566964777a2e3e05d59015a9de69a74a",
    "0.12.0": "70f2a28202bcae92784ef130b2d078fb62c6ed5e",
    "0.13.0": "3e0930fd8730f95dc10ab5d0f9286f7aa31ac950",
    "0.14.0": "dfa77d2bda68e98ceea3ab13b8d6ed97c227be3a",
    "0.15.0": "6f7267b556f7644aadb70f009cc1af5e76c154d4",
    "0.16.0": "15f58d6560e6ca3409c5810b0f0ae979b4282982",
    "0.17.0": "1674361a63215749acdb8812b856f76176ace230",
    "0.18.0": "174fd58586751f5fcf6aed35449db3506fa227f4",
    "0.19.0": "5bdf9c0451736e39d833bfff4298757dac1a1d58",
    "0.20.0": "7616671d914895f6d0b004b42c8445b5f38f8e38",
    "0.21.0": "63adf5a806f63623b00d5edbcadf63533fe7a5fe",
}
LAST_RELEASE: Final = [*RELEASE_COMMITS][-1]
"""The only release that must work beside the current code. The data of all must open."""
ROOT: Final = Path(__file__).parents[2]


class ReleaseUnavailableError(Exception):
    """The source tree has no git history that contains the release."""


def unpack_release(folder: Path, version: str = LAST_RELEASE) -> Path:
    """Write the source tree of a release or a git revision into the folder, and return that."""
    archive = subprocess.run(
        [
            "/usr/bin/env",
            "git",
            "archive",
            "--end-of-options",
            RELEASE_COMMITS.get(version, version),
        ],
        cwd=ROOT,
        capture_output=True,
        check=False,
        timeout=60,
    )
    if archive.returncode:
        cause = archive.stderr.decode().strip()
        raise ReleaseUnavailableError(
            f"cannot read {version}; a shallow clone may lack it: {cause}"
        )
    folder.mkdir(exist_ok=True)
    subprocess.run(
        ["/usr/bin/env", "tar", "-x"], cwd=folder, input=archive.stdout, check=True, timeout=60
    )
    return folder


def import_paths(release: Path) -> list[str]:
    """The source roots of a release."""
    paths = [str(release)]
    if (release / "client" / "shard_coordinator").exists():  # the kit's folder in newer releases
        paths.append(str(release / "client"))
    return paths


def python_args_for_release(release: Path, module: str) -> tuple[str, str]:
    """Python arguments that run a module with the release first on the import path."""
    script = (
        f"import runpy, sys; sys.path[:0] = {import_paths(release)!r}; "
        f"runpy.run_module({module!r}, run_name='__main__', alter_sys=True)"
    )
    return ("-c", script)
