"""`StoredValue.transaction`: blocks that change a key one at a time, wholly or not at all."""
