"""Reads the options of nodes, clients and commands from the environment and a file.

config.py  the options, their variables and the configuration file
paths.py   resolves relative paths in that file

The settings that tune a node, such as its timeouts and quotas, are declared in base/settings.py, since every layer
reads them.
"""
