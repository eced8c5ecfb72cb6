"""Encodes the values and errors of calls, so that each arrives as it was sent, or is refused.

`codec.ValueCodec` is the entry for values, and `errors` the one for exceptions.
"""
