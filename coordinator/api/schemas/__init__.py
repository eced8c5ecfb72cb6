"""Request and response bodies, as msgspec structs.

Requests reject unknown fields, and responses may gain fields. Every field needs a trailing `#:`
comment or a docstring, which becomes its description in the OpenAPI document.

A node builds the kit's record for a response wherever it can. If it sends more fields, omits some,
or has its own record in one, it declares only those in a subclass, which inherits the descriptions.
A changed field needs `type: ignore`. A response is declared in full only if the kit lacks it, or if
the two would have few fields in common.
"""
