"""The parallel tasks of an async function, in their recorded order."""
