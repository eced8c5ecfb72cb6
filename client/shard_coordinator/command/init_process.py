"""Acts as an init process, for an executor that is the first process of a container."""

import os
import signal

# By name, because `shardctl` also imports this module on systems that lack them.
_FORWARDED = ("SIGHUP", "SIGINT", "SIGQUIT", "SIGTERM", "SIGUSR1", "SIGUSR2")


def continue_in_child() -> None:
    """Return in a child. The parent reaps orphans and forwards signals, and exits with the child.

    One process cannot do both: a wait for any child would take the exit statuses that `subprocess`
    expects. Call this before any thread starts.
    """
    awaited = {signal.SIGCHLD, *(signal.Signals[name] for name in _FORWARDED)}
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, awaited)
    child = os.fork()
    if child == 0:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        return
    while True:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if pid == child:
            code = os.waitstatus_to_exitcode(status)
            os._exit(code if code >= 0 else 128 - code)  # as a shell reports a signal
        if pid == 0 and (signum := signal.sigwait(awaited)) != signal.SIGCHLD:
            os.kill(child, signum)
