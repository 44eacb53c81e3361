"""The console: read-only web pages of the fleet, its agents and its incidents."""
