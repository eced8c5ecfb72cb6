"""Messages, responses and counters that every step of a request uses."""
