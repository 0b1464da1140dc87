"""Helpers shared by the benchmark scripts, each of which puts benchmarks/ on its import path."""
