"""Parents and their children: starts children, reports their outcomes, and holds a family."""
