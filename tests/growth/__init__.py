"""Checks that no step or route costs the product of two sizes.

The tests count the executed lines of the controller and of every route, while they grow namespaces,
executors, shards, drains and failures together from N to 4N. A long block of the event loop fails
them too. Work inside a built-in function, such as `sorted`, shows only in `python -m bench leader`.
"""
