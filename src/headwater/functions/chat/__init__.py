"""What only a chat needs: stopping its turn, its open tool calls, and a preview for browsers."""
