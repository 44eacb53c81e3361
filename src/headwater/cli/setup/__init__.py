"""Commands that plan and check an installation: topics, keys and `doctor`."""
