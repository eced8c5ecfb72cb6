"""The leader's soft state, rebuilt in each term, and the trackers that all subjects share."""
