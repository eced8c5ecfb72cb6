"""Tells whether a namespace is in service, which decides what a restore does to it."""

from coordinator.core.commands import Reason, Refused
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState


def is_in_service(namespace: NamespaceState, soft: SoftState, now: float) -> bool | Refused:
    """Whether any executor is responsive, or a refusal if the leader is too new to tell.

    A new leader treats every executor as responsive for half a lease. That includes the departed
    fleet of a former main cluster that has just been started again.
    """
    silent = soft.leases.silent(namespace.info.policy.lease_ttl_s, now)
    candidates = {
        (name, record.incarnation)
        for name, record in namespace.executors.items()
        if name not in silent and not record.evicted
    }
    if candidates and candidates.isdisjoint(soft.reports.sequences):
        return Refused(
            Reason.RECOVERING,
            f"the new leader cannot yet tell whether the executors of {namespace.info.name!r} are"
            " running; retry after half a lease",
        )
    return bool(candidates)
