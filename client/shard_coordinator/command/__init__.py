"""Runs a program for a shard, and ends its processes before the shard can be granted elsewhere.

    executor  --deadlines-->  supervisor  --starts-->  command, in a process group of its own

The executor sends the end of its lease to one supervisor process per command. Whichever of the two
fails, something else still ends the command:

    the executor is frozen     the supervisor kills the command at the last deadline
    the supervisor is frozen   a kernel timer kills the supervisor at that deadline
    either of them dies        the kernel kills the process group, because their pipe closes

The last two need Linux. Elsewhere, the process that is still running kills the group.
"""
