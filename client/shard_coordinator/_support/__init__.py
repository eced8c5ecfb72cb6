"""Internal utilities. The packages hold one topic each, and the modules serve all of them."""
