"""Internal: how LangGraph's threads are stored. Values are opaque bytes here, and nothing imports
LangGraph, so the command line and the console can read threads.
"""
