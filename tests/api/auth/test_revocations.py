"""`Revocations` warns when clients still present a removed or expired credential.

`replace(old, new, now_ms)` records a reload of the tokens file, and `record_rejection` a failed
authentication with a token's hash or a certificate's name. A warning lasts for `REPORT_MS` after a
rejection, and a credential is recognized for `RECENT_MS` after it ended.
"""

import pytest

from coordinator.api.auth.permissions import Scope
from coordinator.api.auth.revocations import RECENT_MS, REPORT_MS, Revocations
from coordinator.api.auth.tokens import ENTRIES_MAX, TokenStore, hash_token, parse_tokens

SECRET_HASH = hash_token("secret")
ALL = Scope()


def tokens_with_web(text: str = "secret", expires_at: str = "") -> TokenStore:
    """Return a parsed tokens file whose only entry has the label `web` and the token `text`."""
    fields = f'role = "executor", sha256 = "{hash_token(text).hex()}"'
    if expires_at:
        fields += f", expires_at = {expires_at}"
    return parse_tokens(f"tokens.web = {{ {fields} }}")


def test_a_replaced_token_is_reported_while_it_is_used_and_for_a_limited_time():
    revocations, new = Revocations(), tokens_with_web("other")
    revocations.replace(tokens_with_web(), new, now_ms=0)
    revocations.replace(new, new, now_ms=1)  # a reload without changes must not forget the removal
    # A token that was never valid causes no warning.
    revocations.record_rejection(hash_token("guess"), new, now_ms=1)
    assert revocations.warnings(ALL, now_ms=1) == []

    # The removed token causes a warning, which lasts for `REPORT_MS`.
    revocations.record_rejection(SECRET_HASH, new, now_ms=1)
    assert "'web', which was removed" in revocations.warnings(ALL, now_ms=REPORT_MS)[0]
    assert revocations.warnings(ALL, now_ms=REPORT_MS + 1) == []

    # `RECENT_MS` after its removal, the token is no longer recognized.
    revocations.record_rejection(SECRET_HASH, new, now_ms=RECENT_MS)
    assert revocations.warnings(ALL, now_ms=RECENT_MS) == []


def test_an_expired_token_is_reported_until_it_is_extended():
    revocations, expired = Revocations(), tokens_with_web(expires_at="1970-01-01T00:00:01Z")
    revocations.record_rejection(SECRET_HASH, expired, now_ms=1000)
    assert "'web', which has expired" in revocations.warnings(ALL, now_ms=1000)[0]
    extended = tokens_with_web(expires_at="1970-01-01T00:00:09Z")
    revocations.replace(expired, extended, now_ms=1001)
    assert revocations.warnings(ALL, now_ms=1001) == []


def test_only_the_latest_removals_are_remembered():
    revocations, new = Revocations(), tokens_with_web("other")
    names = [f"c{number}" for number in range(ENTRIES_MAX)]
    many = parse_tokens("\n".join(f'certificates.{name}.role = "router"' for name in names))
    # Remove `web` first, then `ENTRIES_MAX` certificates, which push it out of the record.
    revocations.replace(tokens_with_web(), many, now_ms=0)
    revocations.replace(many, new, now_ms=0)
    for key in (SECRET_HASH, *names):
        revocations.record_rejection(key, new, now_ms=0)
    assert len(revocations.warnings(ALL, now_ms=0)) == ENTRIES_MAX
    assert "'web'" not in "".join(revocations.warnings(ALL, now_ms=0))


@pytest.mark.parametrize(
    ("one", "other", "overlap"),
    [
        ("", "", True),
        ("", "mail", True),
        ("mail", "mail", True),
        ("mail", "mail*", True),
        ("mail-out", "mail-*", True),
        ("mail-*", "mail-*", True),
        ("mail-out-*", "mail-*", True),
        ("shop mail", "news mail", True),
        ("mail", "mail-out", False),
        ("mail", "mail-*", False),
        ("mail-in-*", "mail-out-*", False),
        ("shop mail", "news m", False),
    ],
)
def test_scopes_overlap_if_both_allow_some_name(one, other, overlap):
    one, other = Scope(tuple(one.split())), Scope(tuple(other.split()))
    assert one.overlaps(other) == other.overlaps(one) == overlap
