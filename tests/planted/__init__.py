"""Safety bugs that are planted in a copy of the source, to show that the tests catch them."""
