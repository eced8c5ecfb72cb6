"""Removes credentials from text that an executor sends to the coordinator.

Libraries quote URLs, headers and command lines in their errors, and anyone with a viewer token can
read what the coordinator has. The error's cause must stay, and the executor's log has the rest.

These parts become `***`, also in the descriptions of running work:

- A URL's user, password, query and fragment, and path segments of 16 characters or more that are
  not plain words.
- Values with names such as `password`, `token`, `api_key`, `Authorization` and `Cookie`.
- The arguments of a failed subprocess, the values that SQLAlchemy and Pydantic quote, and private
  keys.
- Other strings of 20 characters or more that look random, except UUIDs.
"""

import re
from functools import lru_cache
from typing import Final

TEXT_CHARS_MAX: Final = 256
"""Nodes keep no more. It also keeps batches of acknowledgements small."""

_READ_CHARS_MAX: Final = 4 * TEXT_CHARS_MAX  # an error may quote a whole response
_END_CHARS: Final = 90  # of a shortened text, because a wrapped error ends with its cause
_MASK: Final = "***"

_CREDENTIAL: Final = (
    r"(?:password|passwd|passphrase|pwd|secret|token|signature|credentials?|authorization|cookie"
    r"|(?:api|access|account|secret|private)[-_ ]?key|(?<![a-z])(?:auth|pass))"
)
_CREDENTIAL_HINTS: Final = "pass pwd secret token signature credential auth cookie key"
# A quoted or bracketed value may have lost its end, if a library shortened the text.
_VALUE: Final = (
    r"""(?:b?'(?:\\.|[^'])*'?|b?"(?:\\.|[^"])*"?|\\+"[^"]*"?|\{[^}]*\}?|\([^)]*\)?|\S+)"""
)
_ERROR_CLASS: Final = r"[A-Z][A-Za-z0-9]{0,60}(?:Error|Exception|Timeout|Denied)"
# What follows the colon in "cannot refresh token: 401 Unauthorized".
_CAUSE: Final = rf"[45]\d\d|HTTP|JWT|\[Errno|\[SSL|(?:invalid|expired)_[a-z]+|{_ERROR_CLASS}"
_NO_WORD: Final = rf"(?!(?-i:[A-Z]?[a-z]{{1,15}}(?:'t)?|{_CAUSE})[.,:;]?(?:\s|$)|error=|realm=)"
_OUTCOME: Final = r"(?:returned|died|timed) "
_THREE_WORDS: Final = r"(?!bearer|basic|token)[a-z]+ [a-z]+ [a-z]+"
_NO_SENTENCE: Final = rf"(?!(?-i:{_CAUSE}|{_THREE_WORDS})[.,:;]?(?:\s|$))"

# Each pattern keeps its first group, and the rest of its match is masked. It runs only if the text
# has one of its hints, because thousands of tasks can fail at once on one event loop.
_RULES: Final = tuple(
    (hints.split(), re.compile(pattern, re.IGNORECASE | re.DOTALL))
    for hints, pattern in (
        # A URL's user and password, which may contain "@" and "/". A web URL's path may have "@".
        ("@", r"(\b(?!https?://[\w.-]+(?::\d+)?[/?])\w+://)\S*(?=@)"),
        # The same without a scheme, as in app:password@tcp(db)
        ("@", r"""((?<![^\s'"=(])[\w.-]+:)(?!//)[^\s'"]+(?=@)"""),
        # A URL's whole query or fragment, because a key can have any name.
        ("? #", r"""(/[^\s/?#]*[?#])\S*[^\s'"),.>]"""),
        # HTTP headers
        ("authorization cookie", rf"((?:authorization|cookie): ){_NO_SENTENCE}[^\r\n]+"),
        ("bearer basic", rf"(\b(?:bearer|basic) ){_NO_WORD}[^\s'\"]+"),
        ("header", rf"(header value:? )(?=b?['\"]){_VALUE}"),
        # password=x, 'password': 'x' and ('password', 'x'), also with escaped quotes
        (_CREDENTIAL_HINTS, rf"({_CREDENTIAL}(?: ?= ?|\\*['\"][:,] ?)){_VALUE}"),
        # "token: x", but not "InvalidToken: it has expired" or MySQL's "using password: YES".
        (_CREDENTIAL_HINTS, rf"((?<!using ){_CREDENTIAL}: ){_NO_WORD}{_VALUE}"),
        # --password x
        ("--", rf"((?<!-)--[\w-]{{0,20}}{_CREDENTIAL} ){_VALUE}"),
        # The arguments in the errors of `subprocess`, whose quotes depend on the version of Python.
        (
            "command",
            rf"""(\bCommand b?['"(\[]\S* )(?!{_OUTCOME}).*(?=['")\]] {_OUTCOME})""",
        ),
        # The same for a list that has lost its end.
        ("command", r"""(\bCommand '?[(\[][^\s']*'[^']*'\)?, )(?!\*\*\*).*"""),
        # The values in SQLAlchemy's and Pydantic's errors.
        ("parameters input_value", r"(\[parameters: |\binput_value=)[^\n]*"),
        ("-----", r"(PRIVATE KEY-----).*"),
    )
)

# Webhooks and bot APIs have their token in the path. Host names, after "//", are kept.
_LONG_PATH_SEGMENT: Final = re.compile(r"(?<=/)(?<!//)[\w:%=+~-]{16,}")
_LONG_NAME: Final = re.compile(r"[A-Za-z0-9_+-]{20,}")
_WORDS: Final = re.compile(rf"(?:[A-Z]?[a-z]{{2,15}}+(?![a-z])|[-_:]|v\d\b)+|{_ERROR_CLASS}")
_UUID: Final = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)
_CHANGE_OF_KIND: Final = re.compile(r"[a-z](?=[A-Z0-9])|[A-Z](?=[0-9])|[0-9](?=[A-Za-z])")
# Random text changes between digits, small letters and capitals at about every second character.
_RANDOM_CHANGES_RATIO: Final = 0.2


def redacted(text: str) -> str:
    """Mask credentials and shorten the text. Pass it whole: a cut URL is not recognised."""
    # A file name that is not UTF-8 has surrogates, which JSON cannot carry.
    masked = _masked(text[:_READ_CHARS_MAX].encode(errors="backslashreplace").decode())
    if len(masked) <= TEXT_CHARS_MAX or len(text) > _READ_CHARS_MAX:
        return masked[:TEXT_CHARS_MAX]
    end = f" ... {masked[-_END_CHARS:]}"
    return masked[: TEXT_CHARS_MAX - len(end)] + end


@lru_cache(maxsize=64)  # heartbeats repeat their texts, and an outage gives many equal errors
def _masked(text: str) -> str:
    lowered = text.lower()
    for hints, pattern in _RULES:
        if any(hint in lowered for hint in hints):
            text = pattern.sub(rf"\1{_MASK}", text)
    text = _LONG_PATH_SEGMENT.sub(_mask_unless_words, text)
    return _LONG_NAME.sub(_mask_if_random, text)


def _mask_unless_words(match: re.Match[str]) -> str:
    return match[0] if _WORDS.fullmatch(match[0]) else _MASK


def _mask_if_random(match: re.Match[str]) -> str:
    name = _UUID.sub("", match[0])  # outside a URL, a UUID usually names a tenant or a record
    changes = len(_CHANGE_OF_KIND.findall(name))
    if changes < _RANDOM_CHANGES_RATIO * len(match[0]):
        return match[0]
    return _mask_unless_words(match)
