"""All fuzz targets, by name."""

from typing import Final

from tests.fuzz import call_link, files, journal, requests, targets, urls, worker_link
from tests.fuzz.corpus import seed_corpus
from tests.fuzz.target import Target

_RAFT_MODULES: Final = ("coordinator.consensus", "coordinator.store", "coordinator.core")
RAFT_TARGETS: Final = {
    name: Target(targets.TARGETS[name], _RAFT_MODULES, seeds)
    for name, seeds in seed_corpus().items()
}
OTHER_TARGETS: Final = (
    call_link.TARGETS
    | worker_link.TARGETS
    | requests.TARGETS
    | urls.TARGETS
    | journal.TARGETS
    | files.TARGETS
)
ALL_TARGETS: Final = RAFT_TARGETS | OTHER_TARGETS
