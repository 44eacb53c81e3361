"""Commands that show the fleet and its failures, and run drills."""
