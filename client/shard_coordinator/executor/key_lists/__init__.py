"""Keeps a namespace's shards equal to the keys that a function returns, such as a table's rows.

Every process reads the list. Any of them creates a missing shard with a lookup, and a shard's owner
ends it. Neither step needs an operator's token, and repeating them survives a loss of state.

Lists can be large, so the coordinator gets only a digest, and the shards that a list lacks. If it
places a key on the wrong executor, that costs one more move, because the executor does not start
the key.
"""
