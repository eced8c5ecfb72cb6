"""How each way of `ways.py` is written in a program. Each class extends `base.Program`."""
