"""Reads a node's Prometheus metrics over HTTP, so that tests can assert on their values."""

from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.samples import Sample

from coordinator.metrics.definitions import PREFIX
from tests.api.client import ApiClient


class Metrics:
    """The result of one scrape. Metric names omit the common prefix."""

    def __init__(self, text: str) -> None:
        self.text = text

    def value(self, name: str, **labels: str) -> float | None:
        """Return the value of the series with exactly these labels, or None if it is absent."""
        for sample in self.samples(name):
            if sample.name == PREFIX + name and sample.labels == labels:
                return sample.value
        return None

    def samples(self, name_start: str = "") -> list[Sample]:
        """Parse the samples whose names begin with this text. Parsing all of them is slow."""
        lines = [line for line in self.text.splitlines() if line.startswith(PREFIX + name_start)]
        families = text_string_to_metric_families("\n".join(lines))
        return [sample for family in families for sample in family.samples]


async def scrape_metrics(api: ApiClient) -> Metrics:
    return Metrics((await api.get("/metrics")).text)
