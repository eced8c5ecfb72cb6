"""The events at which executors tend to get their deadline wrong. `--help` lists them.

Each event has the names of the scenarios that try it.
"""

from typing import Final

DEADLINE_EVENTS: Final[dict[str, dict[str, list[str]]]] = {
    "do not gain time when": {
        "Your process starts, and no heartbeat has succeeded yet": ["late_first_lease"],
        "You send a heartbeat, or it times out": ["silent_nodes"],
        "A heartbeat's 200 arrives late": ["slow_renewal", "late_first_lease"],
        "A 200 arrives after you have sent the next heartbeat": ["slow_renewal"],
        "A proxy responds with 200": ["proxy_responses"],
        "A heartbeat gets an error": ["error_responses", "evicted"],
        "A poll gets 200 or 304": ["only_polls"],
        "A poll's response has a longer `lease_ttl_s` or `X-Lease-Seconds`": ["only_polls"],
        "An acknowledgement gets 200": ["only_polls"],
        "A shard starts": ["only_polls"],
        "A shard's epoch rises": ["only_polls"],
        "A renewal has a shorter `lease_ttl_s`": ["shorter_lease"],
        "A renewal has an older revision than your set": ["older_renewal"],
        "A renewal has a new cluster ID": ["silent_in_recovery"],
        "A renewal lists a shard in `not_renewed`, or no longer does": ["not_renewed"],
        "A renewal arrives after the deadline": ["renewal_after_pause"],
        "Your process resumes after a pause": ["pause"],
        "The machine wakes from sleep, or its clock is set back": [],
    },
    "still stop by the deadline while": {
        "You wait for a heartbeat's response": ["late_silence"],
        "You wait for a poll's response": ["silent_nodes"],
        "You wait for a response's body": ["stalled_body"],
        "You wait before a retry": ["error_responses"],
        "You have given up after an error, such as 401": ["rejected_heartbeats"],
        "You have discarded your set, and wait for a new one": ["silent_in_recovery"],
        "You run under a lease that you had lost before": ["second_outage"],
        "You retry an acknowledgement": ["silent_in_release"],
        "You wait for running work after a `release`": ["late_silence"],
        "You wait for releases after SIGTERM": ["silent_in_leave", "late_leave"],
        "You wait for another shard's stop": ["silent_nodes"],
        "You exit, and shutdown hooks run first": ["silent_nodes"],
        "You wait for a start, a stop or a unit of work that hangs": [],
        "You wait for a name lookup or a connection": [],
    },
}
