"""Typed calls, from `Router.ask` to the handlers of `Executor.serve`."""
