"""Makes each typed call a client span and a server span, in OpenTelemetry and in Sentry.

`tracers` finds the libraries that the program has set up, and keeps their faults from its calls.
`spans` has what a library is told, and `open_telemetry` and `sentry` tell it.
"""
