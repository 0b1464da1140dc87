"""Benchmarks of replicated classes and keyed objects, some of them against PostgreSQL."""
