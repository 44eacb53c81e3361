"""The actions that several strategies share."""
