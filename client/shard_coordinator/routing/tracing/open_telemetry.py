"""Spans in OpenTelemetry. This module is loaded only once the program has set that up."""

import contextlib
from collections.abc import Iterator
from contextlib import AbstractContextManager
from typing import Final

from opentelemetry import context, propagate, trace

from shard_coordinator.routing.tracing.spans import SYSTEM, Span


class OpenTelemetry:
    """A `Library` that uses the program's provider and propagators."""

    def __init__(self) -> None:
        self._tracer: Final = trace.get_tracer(SYSTEM)

    def client(self, span: Span) -> AbstractContextManager[object]:
        """Trace a call at its caller."""
        return self._trace(span, trace.SpanKind.CLIENT, None)

    def server(self, span: Span) -> AbstractContextManager[object]:
        """Trace a call at its owner, with its caller's baggage."""
        parent = propagate.extract(span.headers, context.Context())
        return self._trace(span, trace.SpanKind.SERVER, parent)

    def step(self, name: str) -> AbstractContextManager[object]:
        """Trace a part of the current span."""
        return self._tracer.start_as_current_span(name)

    @contextlib.contextmanager
    def _trace(
        self, span: Span, kind: trace.SpanKind, parent: context.Context | None
    ) -> Iterator[None]:
        started = self._tracer.start_span(span.name, parent, kind, span.attributes)
        token = context.attach(trace.set_span_in_context(started, parent))
        try:
            if kind is trace.SpanKind.CLIENT:
                propagate.inject(span.headers)
            yield
            if started.is_recording():
                started.set_attributes(span.results)
                if span.failure:
                    started.set_status(trace.StatusCode.ERROR)
                if span.crash is not None:
                    started.record_exception(span.crash)
        finally:
            context.detach(token)
            started.end()
