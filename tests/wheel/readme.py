"""Runs the web guide's whiteboard example and its test, with the programs in one `bin` folder.

The example is a whiteboard behind the ASGI middleware. Its four code blocks install the package,
define the application, run the server and try it with two requests.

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
PLAN_SHARD = "13"  # shard_for("plan", 256)
_EXAMPLE = (ROOT / "docs/web.md").read_text().partition("### Example: a whiteboard")[2]
INSTALL_COMMAND, APP_SOURCE, SERVER_COMMAND, TRY_COMMANDS = re.findall(
    r"```\w+\n(.*?)```", _EXAMPLE, re.DOTALL
)[:4]


def install_arguments(url: str) -> list[str]:
    """Return the arguments of the install command, with `url` in place of the clone."""
    pip, install, project, *others = shlex.split(INSTALL_COMMAND)
    assert (pip, install, project[0]) == ("pip", "install", ".")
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
        """Yield the server at once: the guide's commands wait. Its log is added to any error."""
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


def write_activate_script(folder: Path, bin_dir: Path) -> None:
    """Make `source .venv/bin/activate` select `bin_dir`."""
    (folder / ".venv/bin").mkdir(parents=True)
    (folder / ".venv/bin/activate").write_text(f"PATH={shlex.quote(str(bin_dir))}:$PATH\n")


def check_example(bin_dir: Path) -> None:
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "boards.py").write_text(APP_SOURCE)
        write_activate_script(Path(folder), bin_dir)
        terminal = Terminal(folder, bin_dir)
        _check_one_worker_answers_and_ctrl_c_saves(terminal)
        _check_the_manuals_test_passes(terminal)


def _check_one_worker_answers_and_ctrl_c_saves(terminal: Terminal) -> None:
    with terminal.running_server() as server:
        # The commands put two shapes on the board "plan", and then run shardctl.
        result = terminal.run(TRY_COMMANDS)
        assert result.returncode == 0, result.stderr
        first, second = map(json.loads, re.findall(r'{"shapes".*?}', result.stdout))
        assert first["shapes"] == 1
        assert second == first | {"shapes": 2}  # the same worker
        _, _, shardctl_output = result.stdout.rpartition("}")
        assert re.search(rf"\n{PLAN_SHARD} +owned ", shardctl_output), shardctl_output
        os.killpg(server.pid, signal.SIGINT)  # Ctrl-C
        assert server.wait(WAIT_S) == 0
    with contextlib.closing(sqlite3.connect(terminal.folder / "boards.db")) as database:
        rows = database.execute("SELECT state_key, value FROM shard_state").fetchall()
        assert rows == [("plan", '{"circle":{"x":1,"y":2},"square":{"x":3,"y":4}}')]


def _check_the_manuals_test_passes(terminal: Terminal) -> None:
    guide = (ROOT / "docs/web.md").read_text()
    app_source = re.findall(r"```python\n(.*?)```", guide, re.DOTALL)[0]
    (terminal.folder / "app.py").write_text(app_source)
    _, _, section = guide.partition("## Test")
    test_source = re.findall(r"```python\n(.*?)```", section, re.DOTALL)[0]
    (terminal.folder / "test_app.py").write_text(test_source)
    result = terminal.run("pytest test_app.py")
    assert result.returncode == 0, result.stdout
