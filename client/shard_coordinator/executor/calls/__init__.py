"""The owner's side of `Router.ask`.

`port` admits routers, `incoming` reads their calls and writes the answers, and `handlers` runs each
call. `methods` has what the program has registered, and `threads` limits the plain handlers.
"""
