"""Real nodes with production security: TLS on the Raft and API ports, and bearer tokens.

The tests that secrets stay out of the output, and those of a node's files, run these nodes.
`NodeProcesses` starts each node as a process, and sends its requests with `tls` and `headers`.
"""

import ssl
import subprocess
import sys
import textwrap
from urllib.parse import urlsplit

from tests.rig.nodes import make_certificates
from tests.system.cluster import NodeProcesses

API_NAME = "localhost"
"""The host name in the API certificate, which all nodes share."""
PROGRAM_TIMEOUT_S = 50


def run_coordinator_command(*args):
    """Run `shard-coordinator` with these arguments."""
    return subprocess.run(
        [sys.executable, "-m", "coordinator", *args],
        capture_output=True,
        text=True,
        timeout=PROGRAM_TIMEOUT_S,
        check=False,
    )


class SecuredNodes(NodeProcesses):
    """Nodes with certificates and tokens. Requests use the token `admin`."""

    def __init__(self, folder, processes, size=3, *, log_format="text"):
        super().__init__(folder, processes, size, has_journal=True)
        self.folder = folder
        self.log_format = log_format
        self.tokens_file = folder / "tokens.toml"
        self.tokens = {}  # the token by label
        self._file_entries = {}  # the entry of the tokens file by label
        self.certs = make_certificates(folder / "certs", *self.names, API_NAME)
        self.api_urls = {
            name: url.replace("http://127.0.0.1", f"https://{API_NAME}")
            for name, url in self.api_urls.items()
        }
        self.add_token("admin", "--role", "operator")

    def add_token(self, label, *args):
        """Create a token with `shard-coordinator token new`, and add it to the tokens file."""
        path = self.folder / f"{label}.token"
        result = run_coordinator_command(
            "token", "new", "--label", label, "--out", str(path), *args
        )
        assert result.returncode == 0, result.stderr
        self.tokens[label] = path.read_text().strip()
        assert self.tokens[label] not in result.stdout + result.stderr
        self._file_entries[label] = result.stdout
        self.write_tokens_file()

    def revoke_token(self, label):
        del self._file_entries[label]
        self.write_tokens_file()

    def write_tokens_file(self, appended=""):
        """Write the tokens file from the current entries, followed by `appended`."""
        self.tokens_file.write_text("[tokens]\n" + "".join(self._file_entries.values()) + appended)
        self.tokens_file.chmod(0o640)

    def _sections(self, name):
        """Return the node's settings that follow `[node]`."""
        url, certs = self.api_urls[name], self.certs
        return textwrap.dedent(f"""
            [api]
            bind = "127.0.0.1:{urlsplit(url).port}"
            advertised_url = "{url}"
            [storage]
            dir = "{self.journal_dir(name)}"
            [security]
            peer_ca = "{certs}/ca.pem"
            peer_certificate = "{certs}/{name}.pem"
            peer_key = "{certs}/{name}.key"
            api_ca = "{certs}/ca.pem"
            api_certificate = "{certs}/{API_NAME}.pem"
            api_key = "{certs}/{API_NAME}.key"
            tokens_file = "{self.tokens_file}"
            [log]
            level = "debug"
            format = "{self.log_format}"
        """)

    @property
    def tls(self):
        return ssl.create_default_context(cafile=self.certs / "ca.pem")

    @property
    def headers(self):
        return {"Authorization": f"Bearer {self.tokens['admin']}"}
