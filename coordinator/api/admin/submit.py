"""Builds and commits the command of an operator action, with dry runs and idempotency keys."""

import hashlib
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final, TypedDict
from urllib.parse import quote

import msgspec
from aiohttp import web

from coordinator.api.dispatch.context import RequestContext
from coordinator.api.http.problems import ApiError, refused
from coordinator.api.http.query import boolean, idempotency_key
from coordinator.api.schemas.actions import DryRunResponse
from coordinator.core.commands import (
    Applied,
    Command,
    Entry,
    ImportShards,
    Once,
    Outcome,
    ParkShard,
    Reason,
    Refused,
    StartCordon,
    StartDrain,
)
from coordinator.core.model.formats import ACTION_DETAILS_FORMAT
from shard_coordinator.views import RoomView

_QUOTA_ADVICE: Final[dict[type, str]] = {
    StartDrain: "finished ones count too: find them with `shardctl drain list`, end each with"
    " `shardctl executor undrain` (POST .../undrain), and give the drain of a machine that will be"
    " deleted an expiry with `--expires-in` (expires_in_s)",
    StartCordon: "end those of deleted machines with `shardctl executor uncordon`"
    " (POST .../uncordon), and give new ones an expiry with `--expires-in` (expires_in_s)",
}
"""Added to a rule's refusal, whose own text cannot change: old entries must replay as they did."""


class OriginFields(TypedDict):
    """The command fields that record where, by whom and when an action was requested."""

    namespace: str
    by: str
    at_ms: int


class ActionFields(OriginFields):
    """The fields that operator commands share."""

    reason: str


class PredictedEffect(TypedDict, total=False):
    """The predicted effect of an action, as fields of `DryRunResponse`."""

    creates: bool
    shards: int
    moved_load: float
    room: RoomView
    target_before: float
    target_after: float


def origin_fields(ctx: RequestContext[Any]) -> OriginFields:
    """Return the shared arguments for a command that has no `reason` field."""
    return {"namespace": ctx.namespace.info.name, "by": ctx.actor, "at_ms": ctx.app.clock.wall_ms()}


def action_fields(ctx: RequestContext[Any]) -> ActionFields:
    """Return the shared arguments of an operator command."""
    return {**origin_fields(ctx), "reason": ctx.body.reason}


def expiry_ms(fields: OriginFields, expires_in_s: float | None) -> int | None:
    """Return the wall-clock time at which an action expires, if it does."""
    return None if expires_in_s is None else fields["at_ms"] + round(expires_in_s * 1000)


def for_duration(expires_in_s: float | None) -> str:
    """Return the end of a `would` phrase for an action that may expire."""
    return "" if expires_in_s is None else f" for {expires_in_s:g} s"


async def submit_command(
    ctx: RequestContext[Any],
    command: Command,
    respond: Callable[[Applied], web.Response | Awaitable[web.Response]],
    *,
    would: str,
    shards: int | None = None,
    preview: Callable[[], Awaitable[PredictedEffect]] | None = None,
    execute: Callable[[Entry], Awaitable[Outcome]] | None = None,
    warnings: Iterable[str | None] = (),
) -> web.Response:
    """Commit a command and call `respond`. Raises ApiError if the state machine rejects it.

    A dry run only validates the command. It reports `would`, a verb phrase, with either `shards`
    or the result of `preview`, which may be slow. `execute` replaces the default commit.
    `warnings` say how the effect differs from the request. Both kinds of run send those that are
    not empty.
    """
    key = idempotency_key(ctx.request.headers)
    entry = command if key is None else Once(key=key, digest=_request_digest(ctx), command=command)
    is_retry = key is not None and ctx.app.store.state.remembers(key)
    texts = [] if is_retry else [*filter(None, warnings)]  # A retry sees its own effect.
    quoted = ",".join(quote(text, safe=" '():;") for text in texts)
    headers = {"X-Warnings": quoted} if texts else {}
    if boolean(ctx.query, "dry_run"):
        applied = require_applied(command, ctx.app.store.check(entry))
        result = DryRunResponse(
            dry_run=True,
            would=would,
            resource=applied.resource,
            creates=applied.created,
            shards=shards,
        )
        response = ctx.respond(
            msgspec.structs.replace(result, **await preview()) if preview else result
        )
    else:
        if _has_details(command):
            await ctx.app.store.use_format_if_readable(ACTION_DETAILS_FORMAT)
        outcome = await (execute or ctx.app.store.execute)(entry)
        pending = respond(require_applied(command, outcome))
        try:
            response = pending if isinstance(pending, web.Response) else await pending
        except ApiError as error:
            if error.reason == "drain_failed":  # the command is in effect nonetheless
                error.headers |= headers
            raise
    response.headers.update(headers)
    return response


def _has_details(command: Command) -> bool:
    """Whether the command has a park or an expiry, which only newer formats record in full."""
    if isinstance(command, ImportShards):
        return any(row.park_note is not None for row in command.shards)
    return isinstance(command, ParkShard) or getattr(command, "until_ms", None) is not None


def respond_dry_run(ctx: RequestContext[Any], would: str, resource: str) -> web.Response:
    """Respond to the dry run of an action that has no replicated command."""
    return ctx.respond(
        DryRunResponse(dry_run=True, would=would, resource=resource, creates=False, shards=None)
    )


def require_applied(command: Command, outcome: Outcome) -> Applied:
    """Return the outcome, or raise ApiError for a refusal."""
    if not isinstance(outcome, Refused):
        return outcome
    error = refused(outcome)
    if outcome.reason is Reason.QUOTA_EXCEEDED and type(command) in _QUOTA_ADVICE:
        error.detail += f"; {_QUOTA_ADVICE[type(command)]}"
    elif outcome.reason is Reason.IDEMPOTENCY_KEY_REUSED:
        error.detail += "; all namespaces share the keys, so begin yours with your namespace's name"
    raise error


def _request_digest(ctx: RequestContext[Any]) -> str:
    """Hash everything that must match when an idempotency key is used again."""
    request = ctx.request
    digest = hashlib.blake2s(digest_size=16)
    for part in (request.method, request.raw_path, request.headers.get("If-Match", "")):
        digest.update(part.encode("utf-8", "surrogateescape") + b"\0")
    digest.update(ctx.payload)
    return digest.hexdigest()
