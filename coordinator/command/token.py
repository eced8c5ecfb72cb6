"""`shard-coordinator token new`: creates an API token and its entry for the token file.

The secret is always generated here. It is never an argument, because other processes can read
those.
"""

import argparse
import os
import re
import sys
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, Final

from coordinator.api.auth.permissions import Role
from coordinator.api.auth.tokens import (
    TokenFileError,
    generate_token,
    hash_token,
    parse_tokens,
    read_tokens,
)
from shard_coordinator._support.atomic_file import replace_file
from shard_coordinator._support.parsing.values import (
    expand_home,
    normalize_choice,
)

_TOKENS_HEADER: Final = re.compile(r"""^[ \t]*\[[ \t"']*tokens[ \t"']*\].*\n""", re.MULTILINE)


def main(argv: Sequence[str], now: datetime | None = None) -> int:
    """Return the exit status: 0 on success, 1 if writing failed. Invalid usage exits with 2."""
    parser = _parser()
    arguments = parser.parse_args(argv)
    token = generate_token()
    try:
        line = _format_entry(arguments, token, now or datetime.now(UTC))
    except OverflowError, ValueError:
        parser.error(f"--days {arguments.days} is out of range")
    try:
        parse_tokens(f"[tokens]\n{line}\n")
        edited = {path: _with_entry(path, arguments.label, line) for path in arguments.add_to}
    except TokenFileError as error:
        parser.error(str(error))
    if arguments.out is None:
        sys.stderr.write(
            "Token (shown only once; save it in a file that only its user can read):\n"
        )
        sys.stdout.write(f"{token}\n")
    elif problem := _write_token(arguments.out, token):
        sys.stderr.write(f"shard-coordinator: {problem}\n")
        return 1
    if edited:
        return _write_files(edited, line)
    sys.stderr.write("Add this line under [tokens] in security.tokens_file on every node:\n")
    sys.stdout.write(f"{line}\n")
    return 0


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="shard-coordinator token",
        description="Create an API token and its entry for the token file.",
        epilog="Options that take a NAME can be repeated. A NAME ending in * matches a prefix.",
    )
    new = parser.add_subparsers(dest="verb", required=True).add_parser(
        "new", help="create a token", epilog=parser.epilog
    )
    new.add_argument("--label", required=True, help="name of the token in events and logs")
    new.add_argument(
        "--role",
        type=normalize_choice,
        required=True,
        choices=[role.value for role in Role],
        help="what the token may do",
    )
    repeatable: dict[str, Any] = {"action": "append", "default": [], "metavar": "NAME"}
    new.add_argument("--namespace", **repeatable, help="allow only this namespace")
    new.add_argument("--executor", **repeatable, help="allow only this executor name")
    new.add_argument("--host", **repeatable, help="allow only executors on this host")
    new.add_argument(
        "--capacity-max",
        type=float,
        metavar="N",
        help="highest capacity that an executor may declare",
    )
    new.add_argument(
        "--requests-per-s", type=float, metavar="N", help="request rate limit per node"
    )
    new.add_argument(
        "--days", type=float, metavar="N", help="days until it expires (default: never)"
    )
    new.add_argument(
        "--out",
        type=expand_home,
        metavar="FILE",
        help="write the token to this new file instead of printing it",
    )
    new.add_argument(
        "--add-to",
        type=expand_home,
        nargs="+",
        action="extend",
        default=[],
        metavar="FILE",
        help="add the entry to these token files instead of printing it",
    )
    return parser


def _format_entry(arguments: argparse.Namespace, token: str, now: datetime) -> str:
    fields = [f'role = "{arguments.role}"', f'sha256 = "{hash_token(token).hex()}"']
    for key, names in (
        ("namespaces", arguments.namespace),
        ("executors", arguments.executor),
        ("hosts", arguments.host),
    ):
        if names:
            fields.append(f"{key} = [{', '.join(map(_quote, names))}]")
    for key in ("capacity_max", "requests_per_s"):
        number = getattr(arguments, key)
        if number is not None:
            fields.append(f"{key} = {number}")
    if arguments.days is not None:
        if arguments.days <= 0:
            raise ValueError("the token would never be valid")
        ends_at = now + timedelta(days=arguments.days)
        fields.append(f"expires_at = {ends_at.isoformat(timespec='seconds')}")
    return f"{_quote(arguments.label)} = {{ {', '.join(fields)} }}"


def _quote(text: str) -> str:
    """Quote text as a TOML string. `parse_tokens` validates the content."""
    escaped = text.replace("\\", "\\\\").replace('"', '\\"')
    return f'"{"".join(char if char.isprintable() else "?" for char in escaped)}"'


def _write_token(path: str, token: str) -> str | None:
    """Write the token to a new file, never overwriting one. Returns an error message or None."""
    try:
        handle = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except OSError as error:
        return f"{path} cannot be created: {error.strerror}"
    try:
        with os.fdopen(handle, "w") as file:
            file.write(f"{token}\n")
    except OSError as error:
        Path(path).unlink(missing_ok=True)
        return f"{path} cannot be written: {error.strerror}"
    return None


def _with_entry(path: str, label: str, line: str) -> str:
    """Return a token file's text with the line under `[tokens]`, or raise `TokenFileError`."""
    if label in read_tokens(path).labels:
        raise TokenFileError((f"{path} already has the label {label!r}; choose another",))
    text = Path(path).read_text(encoding="utf-8-sig").removesuffix("\n") + "\n"
    # tomlkit would add the entry last, which is below the comment of the next table.
    if header := _TOKENS_HEADER.search(text):
        text = f"{text[: header.end()]}{line}\n{text[header.end() :]}"
    else:
        text += f"[tokens]\n{line}\n"
    try:
        parse_tokens(text)
    except TokenFileError as error:
        problem = f"with the entry, {path} would be invalid ({error}); omit --add-to, and edit it"
        raise TokenFileError((problem,)) from None
    return text


def _write_files(texts: Mapping[str, str], line: str) -> int:
    """Write each token file that can be written, and return the exit status."""
    status = 0
    for path, text in texts.items():
        try:
            replace_file(path, [text.encode()], keep_access=True)
        except OSError as error:
            problem = f"{path} cannot be written: {error.strerror}"
            sys.stderr.write(f"shard-coordinator: {problem}. Add this under [tokens]:\n{line}\n")
            status = 1
        else:
            sys.stderr.write(f"Added the entry to {path}\n")
    return status
