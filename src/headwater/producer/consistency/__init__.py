"""Barriers and causal tokens for the consistency levels, and samples to check them."""
