"""Creates a namespace, and the URLs of its long polls."""

from typing import NamedTuple

from tests.api.client import ApiClient


class PollUrls(NamedTuple):
    """A namespace with the executor e1, and URLs that poll for changes from now on."""

    ns_path: str
    assignments: str
    routing: str


async def create_poll_urls(api: ApiClient) -> PollUrls:
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1", incarnation="e1-a")
    assignments = f"{ns_path}/executors/e1/assignments?incarnation=e1-a"
    assignments += f"&after={(await api.get(assignments)).body['cursor']}"
    routing = f"{ns_path}/routing"
    routing += f"?after={(await api.get(routing)).body['cursor']}"
    return PollUrls(ns_path, assignments, routing)
