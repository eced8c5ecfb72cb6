"""Starts temporary PostgreSQL, MariaDB and Redis servers on loopback.

The fencing tests use them, through the fixtures in `conftest.py`, to check that real stores reject
the writes of a shard's former owner.
"""

import contextlib
import os
import pwd
import secrets
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from pathlib import Path

import psycopg
import pymysql
import pytest

from tests.ports import free_port

HOST = "127.0.0.1"
USER = "fence"
PASSWORD = secrets.token_hex()
TIMEOUT_S = 50


def find_program(name, package):
    """Return the program's path, or skip the test if it is not installed."""
    debian = sorted(Path("/usr/lib/postgresql").glob("*/bin"), reverse=True)
    path = os.pathsep.join([*os.get_exec_path(), "/usr/sbin", *map(str, debian)])
    executable = shutil.which(name, path=path)
    if executable is None:
        pytest.skip(f"{name} is not installed (Debian package {package})")
    return executable


def unprivileged_user():
    """Popen arguments that drop root, which the database servers refuse to run as."""
    if os.geteuid() != 0:
        return {}
    nobody = pwd.getpwnam("nobody")
    return {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}


@contextlib.contextmanager
def folder_and_port(setup=""):
    """Yield a folder for the server's user, who cannot enter root's tmp_path, and a free port.

    `setup` is written to the file "setup" in it, for the server to read when it initializes.
    """
    with tempfile.TemporaryDirectory(prefix="fencing-") as name:
        folder = Path(name)
        (folder / "setup").write_text(setup)
        for path in (folder, folder / "setup"):
            os.chown(path, unprivileged_user().get("user", -1), -1)
        yield folder, free_port()


def run_initializer(folder, command):
    result = subprocess.run(
        command,
        cwd=folder,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
        **unprivileged_user(),
    )
    assert result.returncode == 0, result.stdout + result.stderr


@contextlib.contextmanager
def running_server(folder, command, connect, stop_signal=signal.SIGKILL, *, drops_root=True):
    """Run a server process, waiting until `connect` succeeds."""
    log, user = folder / "log", unprivileged_user() if drops_root else {}
    with log.open("w") as output:
        process = subprocess.Popen(command, cwd=folder, stdout=output, stderr=output, **user)
    try:
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            with contextlib.suppress(psycopg.Error, pymysql.Error, OSError):
                connect().close()
                break
            if process.poll() is not None or time.monotonic() > deadline:
                pytest.fail(f"{command[0]} did not start:\n{log.read_text()}")
            time.sleep(0.05)
        yield
    finally:
        process.send_signal(stop_signal)
        process.wait(TIMEOUT_S)


def copy_certificate(stem, folder):
    """Give the server's user the files `STEM.pem` and `STEM.key`, as `tls.pem` and `tls.key`."""
    for suffix in (".pem", ".key"):
        path = shutil.copy(stem.with_suffix(suffix), folder / f"tls{suffix}")
        os.chown(path, unprivileged_user().get("user", -1), -1)


def running_postgresql(folder, login, *options):
    """Run the server whose files are in `folder`/data."""
    # -F turns fsync off, and the empty -k turns the Unix socket off.
    command = [find_program("postgres", "postgresql"), "-D", "data", "-F", "-k", "", *options]
    command += ["-h", login["host"], "-p", str(login["port"])]
    # SIGQUIT is an immediate shutdown that also ends the child processes.
    return running_server(
        folder, command, lambda: psycopg.connect(**login, dbname="postgres"), signal.SIGQUIT
    )


@contextlib.contextmanager
def postgresql(host=HOST, certificate=None):
    """Run a server with the database `fence`, and yield the arguments to connect with.

    `host` can be this machine's address in a test's private network. With `certificate`, the
    server offers TLS.
    """
    initdb = find_program("initdb", "postgresql")
    with folder_and_port(setup=PASSWORD) as (folder, port):
        options = f"-D data -U {USER} -A password --pwfile=setup -E UTF8 --no-locale --no-sync"
        run_initializer(folder, [initdb, *options.split()])
        (folder / "data/pg_hba.conf").write_text("host all,replication all samenet password\n")
        login = {"host": host, "port": port, "user": USER, "password": PASSWORD}
        tls = []
        if certificate:
            copy_certificate(certificate, folder)
            tls = ["-l", f"--ssl_cert_file={folder}/tls.pem", f"--ssl_key_file={folder}/tls.key"]
        with running_postgresql(folder, login, *tls):
            with psycopg.connect(**login, dbname="postgres", autocommit=True) as connection:
                connection.execute("CREATE DATABASE fence")  # the default for this user
            yield login


@contextlib.contextmanager
def postgresql_standby(primary, port=None):
    """Run a standby of the server with this login, and yield its own."""
    backup = find_program("pg_basebackup", "postgresql")
    with folder_and_port() as (folder, spare_port):
        source = psycopg.conninfo.make_conninfo(**primary)
        options = "-D data --write-recovery-conf --no-sync --checkpoint=fast"
        run_initializer(folder, [backup, "-d", source, *options.split()])
        login = primary | {"port": port or spare_port}
        with running_postgresql(folder, login):
            yield login


@contextlib.contextmanager
def pgbouncer(server):
    """Run a pooler in transaction mode for the server with this login, and yield its own."""
    pooler = find_program("pgbouncer", "pgbouncer")
    with folder_and_port(setup=f'"{USER}" "{PASSWORD}"\n') as (folder, port):
        (folder / "ini").write_text(
            f"[databases]\n* = host={server['host']} port={server['port']}\n"
            f"[pgbouncer]\nlisten_addr = {HOST}\nlisten_port = {port}\nunix_socket_dir =\n"
            "auth_type = plain\nauth_file = setup\npool_mode = transaction\n"
        )
        command = [pooler, "ini"]
        with running_server(folder, command, lambda: socket.create_connection((HOST, port))):
            yield server | {"host": HOST, "port": port}


@contextlib.contextmanager
def mariadb(certificate=None, *, admin=False):
    """Run a server with the database `fence`, and yield the arguments to connect with."""
    install = find_program("mariadb-install-db", "mariadb-server")
    server = find_program("mariadbd", "mariadb-server")
    setup = (
        "CREATE DATABASE fence CHARACTER SET utf8mb4;\n"
        f"CREATE USER {USER}@'{HOST}' IDENTIFIED BY '{PASSWORD}';\n"
        f"GRANT ALL ON {'*' if admin else 'fence'}.* TO {USER}@'{HOST}';\n"
    )
    with folder_and_port(setup) as (folder, port):
        options = [
            "--no-defaults",
            f"--datadir={folder}/data",
            f"--tmpdir={folder}",
            "--skip-name-resolve",
            "--innodb-log-file-size=8M",
            "--innodb-flush-log-at-trx-commit=0",
        ]
        run_initializer(folder, [install, *options, "--skip-test-db"])
        login = {"host": HOST, "port": port, "user": USER, "password": PASSWORD}
        options += [f"--bind-address={HOST}", f"--port={port}", f"--socket={folder}/socket"]
        # From MariaDB 11.6 on, snapshot isolation would turn a stale snapshot into a server error.
        options += ["--loose-innodb-snapshot-isolation=OFF"]
        options += [f"--init-file={folder}/setup"]
        if certificate:
            copy_certificate(certificate, folder)
            options += [f"--ssl-cert={folder}/tls.pem", f"--ssl-key={folder}/tls.key"]
        with running_server(folder, [server, *options], lambda: pymysql.connect(**login)):
            yield login


@contextlib.contextmanager
def redis_server():
    """Run a server that saves nothing to disk, and yield its port."""
    server = find_program("redis-server", "redis-server")
    with folder_and_port() as (folder, port):
        command = [server, "--bind", HOST, "--port", str(port), "--save", ""]
        with running_server(folder, command, lambda: socket.create_connection((HOST, port))):
            yield port
