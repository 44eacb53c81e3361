"""An agent's past: versions, checkpoints, snapshots and timeline."""
