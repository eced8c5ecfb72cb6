"""The compared worker programs, and the application that they all run."""
