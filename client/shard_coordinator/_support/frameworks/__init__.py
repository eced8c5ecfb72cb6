"""Gives user code the state that Flask or Django would give a request. Imports neither.

The kit knows only `Framework`. The code for each framework is loaded once the program uses it.
"""
