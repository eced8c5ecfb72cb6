"""Infers what a task means from its stack frames, its waits and its earlier blocks.

This package stops every ordinary task, and gets no new rules. It stops a task by refusing a block,
and must then guess which code has taken a message. That cannot be decided: a loop that waits for a
slot must stop there if it pops afterwards, and must go on if it has popped a batch before. The kit
sees the same steps in both, so a rule that helps one program harms another.

A program that these rules do not serve should use `stops_itself=True`, which needs none of them.
"""
