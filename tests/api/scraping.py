"""Reads a node's Prometheus metrics."""

from prometheus_client.parser import text_string_to_metric_families

from coordinator.metrics.definitions import PREFIX
from tests.api.client import ApiClient


class Metrics:
    """The samples of one scrape. Metric names omit the common prefix."""

    def __init__(self, text: str) -> None:
        self.samples = [
            sample._replace(name=sample.name.removeprefix(PREFIX))
            for family in text_string_to_metric_families(text)
            for sample in family.samples
        ]

    def value(self, name: str, **labels: str) -> float | None:
        """Return the value of the series with exactly these labels, or None if it is absent."""
        for sample in self.samples:
            if sample.name == name and sample.labels == labels:
                return sample.value
        return None


async def scrape_metrics(api: ApiClient) -> Metrics:
    return Metrics((await api.get("/metrics")).text)
