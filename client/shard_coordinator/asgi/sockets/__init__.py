"""How a stop ends the WebSockets whose handlers run in this worker. Begin with `exchange`.

A stop passes through the stages of `message_hold`. These rules complete them:

- An HTTP request is served meanwhile, unless the stop's time is running out, or another request has
  run for a second during an exit. If one still runs 5 s after the last message, the sockets are
  served again and the stop tries later. From its third attempt, new requests wait too.
- Balancing waits for a whole backlog, or chooses another shard if that should take over 8 s. A
  drain delivers the messages that should end within `finish_timeout_s`, and an exit those that
  should end within 8 s, if they take under 0.5 s on average.
- If the client closes while messages are queued, the handler gets them all, and its responses are
  dropped.
- A handler that has not returned a second after its disconnect is cancelled.
- When a worker with `Sticky` sessions exits, each socket closes after its own message.
"""
