"""Scopes, events and spans in Sentry. This module is loaded only once the program has set it up.

Sentry's scopes are mutable, so a copy of the context variables would still share one. Each call at
an owner therefore gets a scope of its own, whatever task factory the program has.
"""

import contextlib
import math
from collections.abc import Iterator
from contextlib import AbstractContextManager
from typing import Any, Final

import sentry_sdk

from shard_coordinator._support.clock import lease_now_s
from shard_coordinator.routing.tracing.spans import Span

_TRACE: Final = "sentry-trace"
_BAGGAGE: Final = "sentry-baggage"  # OpenTelemetry has "baggage"
_HAS_SPAN_API: Final = int(sentry_sdk.VERSION.partition(".")[0]) >= 3
_EVENTS_PER_S: Final = 10  # each takes milliseconds, and an outage can fail every call


class Sentry:
    """A `Library` that uses the program's client."""

    def __init__(self) -> None:
        self._second, self._events = -math.inf, 0

    @contextlib.contextmanager
    def client(self, span: Span) -> Iterator[None]:
        """Trace a call at its caller.

        Outside a span, a process has one trace for its whole life, and Sentry samples by trace. It
        would record all of those calls or none, so each begins a trace of its own at its owner.
        """
        if not self._is_in_span():
            if not self._has_spans:
                span.headers[_TRACE] = sentry_sdk.get_traceparent() or ""
            yield
            return
        with sentry_sdk.new_scope() as scope, self._trace(span, "rpc.client"):
            for name, value in scope.iter_trace_propagation_headers():
                span.headers[_BAGGAGE if name == "baggage" else name] = value
            yield

    @contextlib.contextmanager
    def server(self, span: Span) -> Iterator[None]:
        """Give a call its own scope at its owner, and report its crash."""
        with sentry_sdk.isolation_scope() as scope:
            scope.clear_breadcrumbs()
            scope.set_tags(span.attributes)
            parent, baggage = span.headers.get(_TRACE), span.headers.get(_BAGGAGE)
            sentry_sdk.continue_trace({_TRACE: parent, "baggage": baggage} if parent else {})
            traced = self._trace(span, "rpc.server", parent_span=None) if self._has_spans else None
            with traced or contextlib.nullcontext():
                yield
                if span.crash is not None and self._may_send_event():
                    sentry_sdk.capture_exception(span.crash)

    def step(self, name: str) -> AbstractContextManager[object]:
        """Trace a part of the current span."""
        return sentry_sdk.start_span(name=name) if self._is_in_span() else contextlib.nullcontext()

    @property
    def _has_spans(self) -> bool:
        """Spans and baggage cost a call far more than a scope, so errors alone get neither."""
        options = sentry_sdk.get_client().options
        samplers = options.get("traces_sample_rate"), options.get("traces_sampler")
        return _HAS_SPAN_API and samplers != (None, None)

    def _is_in_span(self) -> bool:
        return self._has_spans and sentry_sdk.get_current_span() is not None

    @contextlib.contextmanager
    def _trace(self, span: Span, op: str, **options: Any) -> Iterator[None]:
        attributes: dict[str, Any] = span.attributes | {"sentry.op": op}
        with sentry_sdk.start_span(name=span.name, attributes=attributes, **options) as started:
            yield
            started.set_attributes({**span.results})
            started.status = "error" if span.failure else "ok"

    def _may_send_event(self) -> bool:
        if (now := lease_now_s()) >= self._second + 1.0:
            self._second, self._events = now, 0
        self._events += 1
        return self._events <= _EVENTS_PER_S
