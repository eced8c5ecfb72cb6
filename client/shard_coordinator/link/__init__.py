"""The connections over which workers forward requests, and routers send calls.

`peers` opens connections and `server` accepts them, and `identity` proves who is at each end.
`wire` carries bytes over one socket, and `channels` puts many requests on it. `health` decides
which connections respond, and `repair` acts on the others.
"""
