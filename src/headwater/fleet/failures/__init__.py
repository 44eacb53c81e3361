"""Failures as operators see them: alerts, incidents, drills and the audit."""
