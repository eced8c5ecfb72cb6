"""`shard-coordinator conformance`: checks an executor in any language against the protocol.

    executor  --HTTP-->  proxy  --HTTP-->  private node  <--HTTP--  next owner

A scenario makes the proxy delay, drop or replace responses. The executor prints when it starts and
stops a shard, and fails if it runs one that the node has given to the next owner.
"""
