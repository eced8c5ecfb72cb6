"""Adapts the example configurations in configs/proxy, to run nginx or HAProxy on loopback.

The tests that put a reverse proxy in front of the nodes use this, so that they check the same files
that users copy.
"""

import shutil
import subprocess
from pathlib import Path

EXAMPLES = Path(__file__).parents[2] / "configs" / "proxy"


def make_certificate(folder):
    """Write a self-signed certificate for the proxy and the nodes. Return its copy as a CA file."""
    command = (
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test"
        " -keyout proxy.pem.key -out proxy.pem -addext keyUsage=keyCertSign,digitalSignature"
        " -addext subjectAltName=IP:127.0.0.1,DNS:n1.example,DNS:n2.example,DNS:n3.example"
        ",DNS:shards.example"
    )
    subprocess.run(command.split(), cwd=folder, check=True, capture_output=True)
    return str(shutil.copy(folder / "proxy.pem", folder / "api-ca.pem"))


def configure_proxy(proxy, folder, listen_address, settings):
    """Write the example's configuration for these nodes, and return the proxy's arguments.

    `proxy` is "nginx" or "haproxy", and `settings` has the settings of each node.
    """
    (example,) = EXAMPLES.glob(f"{proxy}.*")
    text = example.read_text().replace("/etc/shard-coordinator/", f"{folder}/")
    addresses = {
        f"{node_settings.node.name}.example:7070": node_settings.api.bind
        for node_settings in settings
    }
    for old, new in (addresses | {"*:443": listen_address}).items():
        assert old in text
        text = text.replace(old, new)
    # HAProxy 3.3 and newer do this by default, so an older one shows the same faults.
    text = text.replace("default-server ", "default-server sni req.hdr(host),field(1,:) ")
    path = folder / example.name
    path.write_text(text)
    if proxy == "haproxy":
        # Stay in the foreground, and accept at most 200 connections.
        return ["-db", "-n", "200", "-f", path]
    # The nginx example is only a fragment. Include it in a main file that writes only to `folder`.
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    temporary = "".join(f"{kind}_temp_path {folder}/{kind};" for kind in kinds)
    (folder / "main.conf").write_text(
        f"daemon off; master_process off; pid {folder}/pid; events {{}}"
        f" http {{ access_log off; {temporary} include {path}; }}"
    )
    return ["-e", "stderr", "-c", folder / "main.conf"]
