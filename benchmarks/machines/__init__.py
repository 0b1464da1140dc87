"""The bundled state machines, and blocking queries."""
