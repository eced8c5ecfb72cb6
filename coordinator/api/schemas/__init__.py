"""Request and response bodies, as msgspec structs.

Requests reject unknown fields, and responses may gain fields. Every field needs a trailing `#:`
comment or a docstring, which becomes its description in the OpenAPI document.

A node builds the kit's record for a response wherever it can. A response is declared here only if
the kit lacks it, or if that record or one inside it would encode differently: with other fields,
in another order, or with a field that the node omits. Both orders are released. The kit's is that
of its positional arguments, and `shardctl` prints fields in the node's.
"""
