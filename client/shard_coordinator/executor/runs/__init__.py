"""The kinds of run: callbacks, a generator or a task. A command is run by a task."""
