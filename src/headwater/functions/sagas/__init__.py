"""Sagas, and the rule for which exceptions undo them."""
