"""Programs and fleets as users write them, which use several packages of the kit at once."""
