"""Runs the web guide's first service and its test, with the programs in one `bin` folder.

The entry point is `check_example`. `tests/test_readme.py` passes it the `bin` folder of the
development environment, and `python -m tests.wheel` that of a fresh install.
"""

import contextlib
import json
import os
import re
import shlex
import signal
import sqlite3
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

from tests.ports import free_port

ROOT = Path(__file__).parents[2]
WAIT_S = 90
_GUIDE = (ROOT / "docs/web/web.md").read_text()
APP_SOURCE = re.findall(r"```python\n(.*?)```", _GUIDE, re.DOTALL)[0]
INSTALL_COMMAND, SERVER_COMMAND, REQUEST_COMMAND = (
    re.findall(rf"`({start}[^`]+)`", _GUIDE)[0]
    for start in ("pip install ", "SHARDCTL_ENDPOINTS=", "curl ")
)


def install_arguments(url: str) -> list[str]:
    """Return the arguments of the install command, with `url` in place of the clone."""
    pip, install, editable, project, *others = shlex.split(INSTALL_COMMAND)
    assert (pip, install, editable, project[0]) == ("pip", "install", "-e", ".")
    extras = project.removeprefix(".")
    return [f"shard-coordinator{extras} @ {url}", *others]


class Terminal:
    """Runs the guide's commands in one folder, with a free port in place of 8000."""

    def __init__(self, folder: str, bin_dir: Path) -> None:
        self.folder = Path(folder)
        self._port = free_port()
        # The caller's own settings of the product, such as SHARDCTL_ENDPOINTS, must not apply.
        inherited = {
            name: text for name, text in os.environ.items() if not name.startswith("SHARD")
        }
        self._environ = inherited | {
            "TMPDIR": folder,
            "SHARDCTL_LOCAL_DIR": f"{folder}/local-node",
            "UVICORN_PORT": str(self._port),
            "PATH": f"{bin_dir}:{os.environ['PATH']}",
            "PYTHONPATH": "",
        }

    def run(self, script: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            ["/bin/bash", "-euc", script.replace(":8000", f":{self._port}")],
            cwd=self.folder,
            env=self._environ,
            capture_output=True,
            text=True,
            timeout=WAIT_S,
            check=False,
        )

    @contextlib.contextmanager
    def running_server(self) -> Iterator[subprocess.Popen[bytes]]:
        """Yield the server before it listens. Its log is added to any error."""
        with tempfile.TemporaryFile("w+") as log:
            server = subprocess.Popen(
                ["/usr/bin/env", *shlex.split(SERVER_COMMAND)],
                cwd=self.folder,
                env=self._environ,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
            try:
                yield server
            except Exception as error:
                log.seek(0)
                error.add_note(log.read())
                raise
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(server.pid, signal.SIGKILL)
                server.wait()


def check_example(bin_dir: Path) -> None:
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "app.py").write_text(APP_SOURCE)
        terminal = Terminal(folder, bin_dir)
        _check_one_worker_answers_and_ctrl_c_saves(terminal)
        _check_the_manuals_test_passes(terminal)


def _check_one_worker_answers_and_ctrl_c_saves(terminal: Terminal) -> None:
    with terminal.running_server() as server:
        request = f"{REQUEST_COMMAND} -sS --retry 60 --retry-delay 1 --retry-connrefused"
        result = terminal.run(
            f"{request}; {request}; shardctl --endpoints local:// -n counts shard list"
        )
        assert result.returncode == 0, result.stderr
        first, second = map(json.loads, re.findall(r'{"name".*?}', result.stdout))
        assert first["count"] == 1
        assert second == first | {"count": 2}  # the same worker
        assert re.search(r"\n\d+ +owned ", result.stdout), result.stdout
        os.killpg(server.pid, signal.SIGINT)  # Ctrl-C
        assert server.wait(WAIT_S) == 0
    with contextlib.closing(sqlite3.connect(terminal.folder / "counts.db")) as database:
        rows = database.execute("SELECT state_key, value FROM shard_state").fetchall()
        assert rows == [("acme", '{"count":2}')]


def _check_the_manuals_test_passes(terminal: Terminal) -> None:
    _, _, section = _GUIDE.partition("## Test")
    test_source = re.findall(r"```python\n(.*?)```", section, re.DOTALL)[0]
    (terminal.folder / "test_app.py").write_text(test_source)
    result = terminal.run("pytest test_app.py")
    assert result.returncode == 0, result.stdout
