"""Text for the coordinator loses its credentials, and stays useful."""

import random
import string
import subprocess
from pathlib import Path

import pytest

from shard_coordinator._support.user_code.redaction import TEXT_CHARS_MAX, redacted

UUID = "0b9f6c1e-7a52-4d3b-9c80-5e1f2a6d7b34"


@pytest.mark.parametrize(
    "marked",
    [
        "403, message='Forbidden', url='https://api.test/v3/bill?«api_key=abc&format=json»'",
        f"401 Client Error for url: https://api.test/data?«UserID={UUID}»",
        "Max retries exceeded with url: /v1/orders?«k=it's» (Caused by NewConnectionError)",
        "https://api.test?«key=abc»",
        "https://app.test/callback#«access=abc»",
        "https://api.test/users/ann@example.test?«key=abc»",
        "for url 'http://127.0.0.1:81/«bot123456:MADEUPpath»/getUpdates'",
        "https://hooks.test/services/T01/B02/«aBcDeFGhiJKlmnOPqrStuVWx»",
        f"https://ping.test/«{UUID}»/fail",
        "https://«token»@git.test/repo.git",
        "http://«acme:a/b»@proxy:3128",
        "redis://«:abc»@cache:6379/0",
        "postgresql+psycopg://«app:p@ss:w/o?r#d»@db:5432/app",
        "mysql://«app:123/!Weird^$»@db/app",
        "host=db password=«'two words'» user=app",
        "DATABASE=app;UID=app;PWD=«abc»",
        "UID=app;PWD=«{a b;c}»;PORT=1",
        "AWS_SECRET_ACCESS_KEY=«abc/def»",
        """{"client_secret": «"a\\"b"», "id": 7}""",
        "<CIMultiDict('Host': 'api.test', 'X-Api-Key': «'abc'», 'Cookie': «'a=b; c=d'»)>",
        "Authorization: «Token abc»\nHost: api.test",
        "Invalid leading whitespace in header value: «'Bearer made-UP\\n'»",
        "rejected 'Bearer «made-UP»'",
        'Illegal header value «b"Token abc"»',
        '[(b"x-api-key", «b"abc"»), ("Authorization", «"Token abc"»)]',
        r'"{\"password\": «\"two words\"»}"',
        "DB_PASS=«abc»",
        "token: «401abc»",
        "authorization: «bearer abc was refused»",
        "cannot open app:«abc»@tcp(db:3306)/app",
        "Invalid API key: «abc123»",
        "request(auth=«('ann', 'abc')»)",
        "Command '['/a b/mysql', «'-pabc', 'ap»",
        "Command ['mysql', «'-pabc', 'ap»",
        "sync --api-token «abc» --all",
        "Incorrect key provided: «sk-made-Up4Xq9Lm2Zr7Tb1Vc8Nd». Check it.",
        "[SQL: UPDATE t SET a=?]\n[parameters: «('abc',)]»\n(Background)",
        "[type=missing, input_value=«{'k': 'abc'}, input_type=dict]»",
        "cannot parse -----BEGIN RSA PRIVATE KEY-----«\nabc\ndef»",
    ],
)
def test_the_marked_parts_are_masked(marked):
    parts = marked.replace("»", "«").split("«")
    assert redacted("".join(parts)) == "***".join(parts[::2])


@pytest.mark.parametrize(
    "command",
    [
        ["mysql", "-pabc", "app"],
        ("mysql", "-p'abc"),
        [Path("/bin/mysql"), "-pabc"],
        ["/mysql 8/client", "-pabc"],
        "mysql -p'abc' app",
        b"mysql -pabc",
    ],
)
def test_a_failed_command_keeps_only_its_program(command):
    for error, cause in [
        (subprocess.CalledProcessError(2, command), "exit status 2"),
        (subprocess.CalledProcessError(-9, command), "SIGKILL"),
        (subprocess.TimeoutExpired(command, 5), "5 seconds"),
        (f"Command {command!r} returned non-zero exit status 2.", "status 2"),  # Python 3.15
    ]:
        text = redacted(str(error))
        assert ("mysql" in text, cause in text, "abc" in text) == (True, True, False), text


@pytest.mark.parametrize(
    "text",
    [
        "InvalidToken: The token has expired",
        "Command ['sync'] returned non-zero exit status 2. Command 'sync' died with 9.",
        "Command 'sync all' not found",
        'FATAL: password authentication failed for user "app"',
        "Access denied for user 'app'@'10.0.0.7' (using password: YES)",
        "SSLCertVerificationError: HTTPSConnectionPool(host='ip-10-0-0-1-eu-west-1', port=443)",
        "S3UploadFailedException: [SSL: CERTIFICATE_VERIFY_FAILED] at 2026-01-05T10:00:00+00:00",
        f"key 'tenant-{UUID}' is not saved",
        "404 for https://eu-west-1-orders-api.test:8443/v2/subscription_items/42",
        "Basic authentication is required. Is the server running?",
        "Command 'sync' returned non-zero exit status 1.",
        "KeyError: 'token'",
        "failed to refresh token: 401 Unauthorized",
        "cannot refresh token: invalid_grant",
        "cannot get secret: AccessDeniedException",
        "cannot load credentials: [Errno 2] No such file: '/etc/tenant_settings_v2.json'",
        "InvalidAuthorization: the account is suspended",
        "InvalidToken: JWT expired",
        'Bearer error="invalid_token"',
        "Route53ResolverV2Error: token: can't connect",
        "",
    ],
)
def test_text_without_credentials_is_unchanged(text):
    assert redacted(text) == text


def test_a_shortened_error_keeps_the_cause_at_its_end():
    text = redacted(f"ConnectionError: {'Max retries. ' * 30}(Caused by: Connection refused)")
    assert text.startswith("ConnectionError: Max retries.")
    assert text.endswith("(Caused by: Connection refused)")


def test_a_password_is_masked_wherever_the_text_is_cut():
    for length in range(200, 300):
        text = redacted(f"{'.' * length} postgres://app:QQQQQQQQ@db/app")
        assert "Q" not in text
        assert len(text) <= TEXT_CHARS_MAX


@pytest.mark.parametrize("alphabet", ["0123456789abcdef", string.ascii_letters + "0123456789-_"])
def test_random_tokens_are_masked_in_a_path_and_nearly_always_in_a_sentence(alphabet):
    rng = random.Random(1)
    tokens = ["".join(rng.choices(alphabet, k=32)) for _ in range(1000)]
    assert {redacted(f"GET /hook/{token}") for token in tokens} == {"GET /hook/***"}
    assert sum(token in redacted(f"{token} is revoked") for token in tokens) < 20
