"""The requests on a link that are not for a shard."""

import enum


class Control(enum.StrEnum):
    """What a worker wants of another, if not to run a request on a shard.

    The value is sent in place of the shard key, so it cannot change. No shard can have such a key,
    so a worker that is too old for a value rejects the request.
    """

    NEW_SESSION = "\0new"  # run a request that begins a `Sticky` session
    EXISTING_SESSION = "\0existing"  # run a request of one of your sessions
    LOAD = "\0load"  # how busy are you?
    HAS_LEASE = "\0lease"  # is your lease being renewed?
    END_POLL = "\0end-poll"  # end the long poll on the channel that the scope names
    HAS_SLOTS = "\0slots"  # do you have `max_concurrent_requests`?
    HAS_MARK = "\0mark"  # does the database of your `SqlStore` have the scope's mark?
