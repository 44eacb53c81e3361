"""Agents that are written as one function; see docs/internals/functions.md.

`kind` makes the hosted class, and `context` is what the function gets. `turn` runs it once, with
`calls`, `values`, `sagas`, `messages` and `children`. They share a `replay`, which says what may
happen. `actions` has the table that decides what a call does next.
"""
