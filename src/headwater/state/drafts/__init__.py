"""Drafts: views of a state that record each change as a patch."""
