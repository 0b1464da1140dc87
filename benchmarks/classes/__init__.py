"""Replicated classes and keyed objects, also beside PostgreSQL."""
