"""`ctx.run`, `ctx.read` and `ctx.model`: finds each call's record, or makes the call."""
