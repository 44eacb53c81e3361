"""The records of the two changelog tables, `snapshots` and `index`."""
