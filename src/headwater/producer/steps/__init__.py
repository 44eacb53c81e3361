"""What a session does around the step of a hosted agent."""
