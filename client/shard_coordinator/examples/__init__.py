"""Small, complete services built on the kit.

    rate_limiter   token buckets, hashed into 64 shards, with calls
    task_lists     task queues with long polls, which are streams
    notifications  an outbox for each of many short-lived keys, with calls, messages and timers
    tenant_jobs    per-tenant jobs, balanced by CPU use
    flask_counters Flask and gunicorn, with the blocking `Switchboard`; see its own command
    transport      no service, but HTTP between routers and owners, for docs/workers/transport.md
    executor.sh    an executor in POSIX shell

For FastAPI and Django, see docs/web/web.md.

Start a coordinator with `make cluster`, then run several processes with different names:

    python -m shard_coordinator.examples.rate_limiter --name a
"""
