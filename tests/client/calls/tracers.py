"""OpenTelemetry and Sentry, set up for one test, and with their results in memory."""

import contextlib

import sentry_sdk
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from sentry_sdk.transport import Transport


class Spans:
    """The program's provider. A real program can set one only once."""

    def __init__(self, monkeypatch):
        self.exporter, self.provider = InMemorySpanExporter(), TracerProvider()
        self.provider.add_span_processor(SimpleSpanProcessor(self.exporter))
        monkeypatch.setattr(trace, "get_tracer_provider", lambda: self.provider)
        self.span = self.provider.get_tracer("test").start_as_current_span

    def finished(self):
        return sorted(self.exporter.get_finished_spans(), key=lambda span: span.start_time)

    def tree(self):
        """Describe and forget the spans. `>` is a client, `<` a server, and `!` an error."""
        spans = self.finished()
        self.exporter.clear()

        def below(parent):
            inside = [span for span in spans if (span.parent and span.parent.span_id) == parent]
            return " ".join(map(describe, inside))

        def describe(span):
            kind = {"CLIENT": ">", "SERVER": "<"}.get(span.kind.name, "")
            error = "" if span.status.is_ok else f"!{span.attributes['error.type']}"
            children = below(span.context.span_id)
            return kind + span.name + error + (f"({children})" if children else "")

        return below(None)


@contextlib.contextmanager
def sentry(**options):
    """Yield the lists of the events and the spans that Sentry would send."""
    events, spans = [], []

    class Keep(Transport):
        def capture_envelope(self, envelope):
            events.extend(filter(None, [envelope.get_event()]))
            for item in envelope.items:
                spans.extend(item.payload.json["items"] if item.type == "span" else ())

    dsn = "http://key@127.0.0.1:1/1"
    sentry_sdk.init(dsn, transport=Keep, default_integrations=False, **options)
    try:
        yield events, spans
    finally:
        sentry_sdk.get_client().close()
        sentry_sdk.get_global_scope().set_client(None)
