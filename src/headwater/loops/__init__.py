"""Agents with a loop of their own, which nodes call again with the stored state after a failure.

`decorator` makes the hosted class. The node's side is ``node/steps/loop_call.py``.
"""
