"""Spans in OpenTelemetry. This module is loaded only once the program has set that up."""

import contextlib
import traceback
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Final

from opentelemetry import context, propagate, trace
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from shard_coordinator._support.user_code.error_text import error_text
from shard_coordinator._support.user_code.redaction import redacted
from shard_coordinator.routing.tracing.spans import LINK, SYSTEM, Span

# A link is stored, so it must not depend on the propagators that the program has a year later.
_links: Final = TraceContextTextMapPropagator()


def link_to_current_span() -> str:
    """Return "" outside a span."""
    headers: dict[str, str] = {}
    _links.inject(headers)
    return headers.get("traceparent", "")


class OpenTelemetry:
    """A `Library` that uses the program's provider and propagators."""

    def __init__(self) -> None:
        self._tracer: Final = trace.get_tracer(SYSTEM)

    def client(self, span: Span) -> AbstractContextManager[object]:
        """Trace a call at its caller."""
        return self._trace(span, trace.SpanKind.CLIENT, None)

    def server(self, span: Span) -> AbstractContextManager[object]:
        """Trace a call at its owner, with its caller's baggage. A message begins a new trace."""
        if (link := span.headers.get(LINK)) is not None:
            sender = _links.extract({"traceparent": link}, context.Context())
            sent = trace.get_current_span(sender).get_span_context()
            links = [trace.Link(sent)] if sent.is_valid else []
            return self._trace(span, trace.SpanKind.CONSUMER, context.Context(), links)
        parent = propagate.extract(span.headers, context.Context())
        return self._trace(span, trace.SpanKind.SERVER, parent)

    def step(self, name: str) -> AbstractContextManager[object]:
        """Trace a part of the current span."""
        return self._tracer.start_as_current_span(name)

    @contextlib.contextmanager
    def _trace(
        self,
        span: Span,
        kind: trace.SpanKind,
        parent: context.Context | None,
        links: Sequence[trace.Link] = (),
    ) -> Iterator[None]:
        started = self._tracer.start_span(span.name, parent, kind, span.attributes, links)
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
                    started.record_exception(span.crash, _masked_texts(span.crash))
        finally:
            context.detach(token)
            started.end()


def _masked_texts(error: Exception) -> dict[str, str]:
    """An error may quote credentials, so a span gets no more of its text than the caller does."""
    frames = "".join(traceback.format_tb(error.__traceback__))
    return {
        "exception.message": redacted(str(error)),
        "exception.stacktrace": frames + redacted(error_text(error)),
    }
