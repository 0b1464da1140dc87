"""Public building blocks for plugins.

keepalive.py    renews a client's leases and tells their owners when one is lost
"""
