"""The manual's steps create an environment with the right Python, also after a failed attempt."""

import re
import subprocess
import sys

import pytest

from tests.docs.pages import ROOT

SCRIPTS = {
    page.name: script
    for page in sorted((ROOT / "docs").rglob("*.md"))
    for script in re.findall(r"```bash\n(.*?)```", page.read_text(), re.DOTALL)
    if " -m venv " in script
}
REQUIRED = f"python{(ROOT / '.python-version').read_text().strip()}"


@pytest.mark.parametrize("page", SCRIPTS)
def test_repeated_steps_replace_an_older_python(page, tmp_path):
    steps, folder = re.match(r"(.*? -m venv(?: --\S+)*) (\S+)", SCRIPTS[page], re.DOTALL).groups()
    assert f"{REQUIRED} -m venv" in steps
    environment = tmp_path / "environment"
    (environment / "bin").mkdir(parents=True)
    (environment / "bin/python").symlink_to("/bin/false")  # stands for the older one
    # As on a host with a strict umask, on which the first attempt has created the user.
    machine = f'umask 077; id() {{ true; }}; useradd() {{ false; }}; {REQUIRED}() {{ "$0" "$@"; }}'
    script = f"{machine}\n{steps} --without-pip {environment}"
    subprocess.run(["/bin/bash", "-ec", script, sys.executable], check=True)
    version = subprocess.check_output([environment / "bin/python", "-V"], text=True)
    assert version.split()[1] == sys.version.split()[0]
    if folder.startswith("/opt/"):  # a unit runs it as another user
        assert (environment / "lib").stat().st_mode & 0o005 == 0o005
