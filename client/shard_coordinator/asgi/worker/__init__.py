"""One worker process: how it joins, when it is ready, and how it exits."""
