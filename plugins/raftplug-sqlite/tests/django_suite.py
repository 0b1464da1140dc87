"""Django's own tests, from an unpacked source distribution of the installed version, against a node in this process.

python plugins/raftplug-sqlite/tests/django_suite.py DJANGO_SOURCE lookup expressions aggregation transactions schema
"""

import runpy
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from types import ModuleType

from raftplug_sqlite.django.base import DatabaseCreation

from raftplug import Node

if __name__ == "__main__":
    tests, url, groups = Path(sys.argv[1], "tests"), "memory://django", {"default": "sqlite", "other": "sqlite"}
    # Without this, the tests would get a local database.
    DatabaseCreation._get_test_db_name = lambda self: self.connection.alias
    DatabaseCreation._create_test_db = DatabaseCreation._destroy_test_db = lambda *_: None
    settings = sys.modules["on_raftplug"] = ModuleType("on_raftplug")
    vars(settings).update(runpy.run_path(str(tests / "test_sqlite.py")))
    settings.DATABASES = {
        name: {"ENGINE": "raftplug_sqlite.django", "NAME": name, "OPTIONS": {"url": url}} for name in groups
    }
    sys.path.insert(0, str(tests))
    sys.argv[1:2] = ["--settings=on_raftplug", "--parallel=1", "--noinput"]
    with TemporaryDirectory() as data, Node("n1", peers=["n1"], url=url, data_dir=data, groups=groups, bootstrap=True):
        runpy.run_path(str(tests / "runtests.py"), run_name="__main__")
