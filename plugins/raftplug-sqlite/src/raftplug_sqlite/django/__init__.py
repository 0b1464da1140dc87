"""A database backend for Django: `"ENGINE": "raftplug_sqlite.django"`.  Its SQL functions do not need Django."""
