"""The assignments and moves that must happen, from their start until their shards run."""
