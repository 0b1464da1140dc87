"""A database backend for Django: `"ENGINE": "raftplug_sqlite.django"`."""
