"""Agents that are written as one function; see docs/functions.md.

`kind` makes the hosted class, and `context` is what the function gets. `turn` runs it once, with
`calls`, `sagas`, `messages` and `children`. They share a `replay`, which decides what may happen.
"""
