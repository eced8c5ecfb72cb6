"""Three HTTPS servers for `localhost`, and a way to run the programs of `programs.py`.

The server `ours` has a private CA. `public` has one that the programs take for the system's, and
nobody trusts that of `stranger`.
"""

import asyncio
import json
import os
import shutil
import ssl
import sys
from functools import partial
from pathlib import Path

import pytest
from aiohttp import web

from tests.api import conftest as api
from tests.rig.nodes import make_certificates

refusing_address = api.refusing_address

SERVERS = ("ours", "public", "stranger")


@pytest.fixture(scope="package")
def certificates(tmp_path_factory):
    """A folder for each server, with its CA and certificates."""
    if shutil.which("openssl") is None:
        pytest.skip("needs the openssl command")
    folder = tmp_path_factory.mktemp("certificates")
    for name in SERVERS:
        make_certificates(folder / name, "localhost")
    make_certificates(folder / "ours", "client", "renewed")
    return folder


class Servers:
    def __init__(self):
        self.urls = {}
        self.requests = []
        """The server, the token, and the name in the client's certificate."""

    async def handle(self, name, request):
        token = request.headers.get("Authorization", "").removeprefix("Bearer ")
        certificate = request.get_extra_info("peercert")
        self.requests.append((name, token, certificate and certificate["subjectAltName"][0][1]))
        return web.json_response({"holds": []}, headers={"X-Cluster-Id": "c"})


@pytest.fixture
async def servers(certificates):
    servers, runners = Servers(), []
    for name in SERVERS:
        tls = ssl.create_default_context(
            ssl.Purpose.CLIENT_AUTH, cafile=certificates / "ours/ca.pem"
        )
        tls.verify_mode = ssl.CERT_OPTIONAL
        tls.load_cert_chain(*(certificates / name / f"localhost.{end}" for end in ("pem", "key")))
        runners.append(runner := web.ServerRunner(web.Server(partial(servers.handle, name))))
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=tls).start()
        servers.urls[name] = f"https://localhost:{runner.addresses[0][1]}"
    yield servers
    for runner in runners:
        await runner.cleanup()


@pytest.fixture
def run_program(certificates):
    async def run(*arguments, **variables):
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, Path(__file__).with_name("programs.py"), *arguments),
            cwd=certificates,
            env=os.environ | {"SSL_CERT_FILE": str(certificates / "public/ca.pem")} | variables,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
        )
        try:
            output, errors = await asyncio.wait_for(process.communicate(), 120)
        except TimeoutError:
            process.kill()
            await process.communicate()
            pytest.fail("the program hangs")
        assert process.returncode == 0, errors.decode()
        return json.loads(output)

    return run
