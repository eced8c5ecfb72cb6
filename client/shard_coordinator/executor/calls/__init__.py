"""The owner's side of `Router.ask`.

`port` admits routers, and `owner_link` reads their calls and writes the answers. `stages` takes
each call through the modules of its stages. `methods` has what the program has registered, and
`incoming` the record of a call. With `once`, the `courier` makes a call of each due message.
A stream passes the same stages, and `streams` sends its items.
"""
