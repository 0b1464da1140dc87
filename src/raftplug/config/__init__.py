"""Reads the options of nodes, clients and commands from the environment and a file."""
