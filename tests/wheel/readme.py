"""Runs the README's example, and the manual's test of it, with the programs in one `bin` folder.

The example is a counter behind the ASGI middleware. Its four code blocks install the package,
define the application, run the server and try it with two requests.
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
import time
from pathlib import Path

from tests.ports import free_port

ROOT = Path(__file__).parents[2]
WAIT_S = 90
_EXAMPLE = (ROOT / "README.md").read_text().partition("## Example")[2].partition("\n## ")[0]
INSTALL, SOURCE, RUN, TRY = re.findall(r"```\w+\n(.*?)```", _EXAMPLE, re.DOTALL)[:4]


def requirements(url: str) -> list[str]:
    """Return the arguments of the install command, with `url` in place of the clone."""
    pip, install, project, *others = shlex.split(INSTALL)
    assert (pip, install, project[0]) == ("pip", "install", ".")
    return [f"shard-coordinator{project[1:]} @ {url}", *others]


def check_example(scripts: Path) -> None:
    """Check that both requests reach one worker, and that Ctrl-C saves the count."""
    port = free_port()
    with tempfile.TemporaryDirectory() as folder, tempfile.TemporaryFile("w+") as log:
        Path(folder, "app.py").write_text(SOURCE)
        environ = {name: text for name, text in os.environ.items() if not name.startswith("SHARD")}
        environ |= {"TMPDIR": folder, "XDG_STATE_HOME": folder, "UVICORN_PORT": str(port)}
        environ |= {"PATH": f"{scripts}:{os.environ['PATH']}", "PYTHONPATH": ""}

        def shell(script: str) -> subprocess.CompletedProcess[str]:
            argv = ["/bin/bash", "-euc", script.replace(":8000", f":{port}")]
            options = {"capture_output": True, "text": True, "timeout": WAIT_S}
            return subprocess.run(argv, cwd=folder, env=environ, check=False, **options)

        server = subprocess.Popen(
            ["/usr/bin/env", *shlex.split(RUN)],
            cwd=folder,
            env=environ,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
        try:
            deadline = time.monotonic() + WAIT_S
            # Wait until the server responds.
            while shell("curl -sf 127.0.0.1:8000/docs").returncode:
                assert server.poll() is None
                assert time.monotonic() < deadline
                time.sleep(0.2)
            result = shell(TRY)
            assert result.returncode == 0, result.stderr
            first, second = map(json.loads, re.findall(r'{"name".*?}', result.stdout))
            assert first["count"] == 1
            assert second == first | {"count": 2}  # the same name and worker
            # shardctl's output follows the two JSON responses, and lists the key.
            assert "acme" in result.stdout.rpartition("}")[2]
            os.killpg(server.pid, signal.SIGINT)  # Ctrl-C
            assert server.wait(WAIT_S) == 0
        except Exception as error:
            log.seek(0)
            error.add_note(log.read())
            raise
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(server.pid, signal.SIGKILL)
            server.wait()
        with contextlib.closing(sqlite3.connect(Path(folder, "counts.db"))) as database:
            assert database.execute("SELECT * FROM counts").fetchall() == [("acme", 2)]
        # The manual's test of the same application passes too.
        manual = (ROOT / "docs/web.md").read_text().partition("## Test")[2]
        test = re.search(r"```python\n(.*?)```", manual, re.DOTALL)[1]
        Path(folder, "test_app.py").write_text(test)
        result = shell("pytest test_app.py")
        assert result.returncode == 0, result.stdout
