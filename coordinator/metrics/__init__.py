"""Prometheus metrics: their definitions, and their collection from a running node.

Metrics read the state at each scrape, so there is no second copy to keep consistent. Stale values
would look current, so only the leader exports soft state.
"""
