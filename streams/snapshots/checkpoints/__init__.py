"""The compactor makes automatic checkpoints, by each agent's policy."""
