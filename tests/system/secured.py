"""Real nodes with production security: TLS on both ports and tokens from `token new`."""

import contextlib
import ssl
import subprocess
import sys

import aiohttp

from tests.rig.nodes import Nodes, make_certificates

API_NAME = "localhost"
PROGRAM_TIMEOUT_S = 50


def run_program(*args, **options):
    """Run `shard-coordinator` with these arguments."""
    return subprocess.run(
        [sys.executable, "-m", "coordinator", *args],
        capture_output=True,
        text=True,
        timeout=PROGRAM_TIMEOUT_S,
        check=False,
        **options,
    )


class SecuredNodes(Nodes):
    """Nodes with certificates and tokens. Requests use the token `admin`."""

    def __init__(self, folder, processes, size=3, *, log_format="text"):
        super().__init__(folder, processes, size, has_journal=True)
        self.folder = folder
        self.log_format = log_format
        self.tokens = folder / "tokens.toml"
        self.secrets = {}  # the token by label
        self.lines = {}  # the entry of the tokens file by label
        self.certs = make_certificates(folder / "certs", *self.names, API_NAME)
        self.api_urls = {
            name: url.replace("http://127.0.0.1", f"https://{API_NAME}")
            for name, url in self.api_urls.items()
        }
        self.add("admin", "--role", "operator")

    def add(self, label, *args):
        """Create a token with `token new` and add it to the nodes' tokens file."""
        path = self.folder / f"{label}.token"
        result = run_program("token", "new", "--label", label, "--out", str(path), *args)
        assert result.returncode == 0, result.stderr
        self.secrets[label] = path.read_text().strip()
        assert self.secrets[label] not in result.stdout + result.stderr
        self.lines[label] = result.stdout
        self.write()
        return path

    def revoke(self, label):
        del self.lines[label]
        self.write()

    def write(self, appended=""):
        """Write the tokens file from the current entries, followed by `appended`."""
        self.tokens.write_text("[tokens]\n" + "".join(self.lines.values()) + appended)
        self.tokens.chmod(0o640)

    def write_config(self, name):
        path = super().write_config(name)
        text, certs = path.read_text(), self.certs
        bind = self.api_urls[name].replace(f"https://{API_NAME}", "127.0.0.1")
        text = text.replace(
            f'bind = "{self.api_urls[name]}"',
            f'bind = "{bind}"\nadvertised_url = "{self.api_urls[name]}"',
        )
        path.write_text(
            f"{text}[security]\n"
            f'peer_ca = "{certs}/ca.pem"\npeer_certificate = "{certs}/{name}.pem"\n'
            f'peer_key = "{certs}/{name}.key"\ntokens_file = "{self.tokens}"\n'
            f'api_certificate = "{certs}/{API_NAME}.pem"\napi_key = "{certs}/{API_NAME}.key"\n'
            f'api_ca = "{certs}/ca.pem"\n'
            f'[log]\nlevel = "debug"\nformat = "{self.log_format}"\n'
        )
        return path

    @property
    def tls(self):
        return ssl.create_default_context(cafile=self.certs / "ca.pem")

    @contextlib.asynccontextmanager
    async def started(self):
        """Start the nodes. On exit, close the connections; `Processes` stops the processes."""
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(ssl=self.tls),
            headers={"Authorization": f"Bearer {self.secrets['admin']}"},
        )
        try:
            await self.start_all()
            yield self
        finally:
            await self.close_connections()
