"""Claims and leases, which give each agent one owner."""
