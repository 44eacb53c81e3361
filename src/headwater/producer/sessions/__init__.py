"""Sessions: a process's access to one agent, and the blocks that change it."""
