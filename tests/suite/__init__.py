"""`./dev test`: the levels of the tests, their stages and shards, and their recorded results."""
