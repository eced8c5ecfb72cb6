"""Observes the workers of configs/worker through their health ports."""

import json
import re
import time
from collections.abc import Callable

from tests.installed.debian import BootedDebian, wait_for

TENANTS = 12


def lengthen_lease(shardctl: Callable[[str], str]) -> None:
    """Make the lease outlast every wait, so that only a proven crash causes a failover in time."""
    shardctl("namespace update tenants --set lease_ttl_s=300")
    changed_at = time.monotonic()

    def have_all_renewed() -> bool:
        elapsed_s = time.monotonic() - changed_at
        executors = json.loads(shardctl("executor list -n tenants -o json"))["executors"]
        return all(executor["heartbeat_age_s"] < elapsed_s for executor in executors)

    wait_for(have_all_renewed)


def tenant_count(machine: BootedDebian, address: str) -> int:
    """Return how many tenants the worker runs, or 0 unless it is ready."""
    curl = f"curl --silent --fail --max-time 10 http://{address}"
    metrics = machine.execute(f"{curl}/readyz && {curl}/metrics || true")
    found = re.search(r"(?m)^shard_executor_shards\{.*\} (\d+)$", metrics)
    return int(found[1]) if found else 0


def wait_until_shared(machine: BootedDebian, *addresses: str) -> None:
    """Wait until these workers run all tenants, and each has some."""

    def is_shared() -> bool:
        counts = [tenant_count(machine, address) for address in addresses]
        return all(counts) and sum(counts) == TENANTS

    wait_for(is_shared)
