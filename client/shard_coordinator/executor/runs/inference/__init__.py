"""Infers what a task means from its stack frames, its waits and its earlier blocks.

This package stops every ordinary task, and gets no new rules. It stops a task by refusing a block,
and must then guess which code has taken a message. That cannot be decided: a loop that waits for a
slot must stop there if it pops afterwards, and must go on if it has popped a batch before. The kit
sees the same steps in both, so a rule that helps one program harms another.

A program that these rules do not serve should use `stops_itself=True`, which needs none of them.

A loop with a task per message stops safely if it acquires an `asyncio.Semaphore` before it pops,
except for a message that is just arriving. These shapes lose more:

- One that pops first, or leaves `async with semaphore` before it starts its task, loses what it has
  popped.
- One without that semaphore goes on until no block is open or the time limit is near. Its first
  refused task then ends it, and that task's message is lost.
- One whose open blocks stand still goes on, because they may need it. It loses a message per slot,
  or without a limit all that it takes meanwhile.
- One that runs in a thread, or ignores the result of a pool's `submit`, cannot be ended. It must
  check `wait_for_stop(0)` before it takes a message.
"""
