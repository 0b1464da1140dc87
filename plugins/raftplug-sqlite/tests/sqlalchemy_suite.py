"""The dialect suites of SQLAlchemy and Alembic, from their installed packages, against three nodes.

python plugins/raftplug-sqlite/tests/sqlalchemy_suite.py [PYTEST OPTIONS]
"""

import os
import signal
import subprocess
import sys
from pathlib import Path

from alembic.testing.requirements import SuiteRequirements as AlembicRequirements
from sqlalchemy import __version__
from sqlalchemy.dialects.sqlite.base import SQLiteDialect
from sqlalchemy.testing import exclusions
from sqlalchemy.testing.requirements import SuiteRequirements

from raftplug.testing import NodeProcesses

UNSUPPORTED = {
    "schemas": "ATTACH is refused",
    "temporary_tables temp_table_reflection": "temporary tables are refused",
    "parens_in_union_contained_select_w_limit_offset": "SQLite's syntax lacks it",
    "parens_in_union_contained_select_wo_limit_offset": "SQLite's syntax lacks it",
    "array_type": "SQLite has no arrays, and the suite of SQLAlchemy 2.0.30 lacks this default",
    "alter_column": "SQLite's syntax lacks it",
    "implicitly_named_constraints": "SQLite does not name constraints",
}
SUPPORTED = (
    "views savepoints ctes window_functions autocommit isolation_level json_type intersect except_ reflects_pk_names"
)
if "get_table_options" in vars(SQLiteDialect):  # SQLAlchemy 2.0.30 lacks it.
    SUPPORTED += " reflect_table_options"
Requirements = type(
    "Requirements",
    (SuiteRequirements, AlembicRequirements),
    {
        **{name: property(lambda _: exclusions.closed()) for names in UNSUPPORTED for name in names.split()},
        **{name: property(lambda _: exclusions.open()) for name in SUPPORTED.split()},
    },
)
SELECTED = "not (test_metadata and -True])"  # These need ATTACH, but do not declare it.
if __version__ == "2.0.30":  # It cannot reflect a quoted name of a foreign key, even from a local SQLite.
    SELECTED += " and not test_casing_convention_changed"
FILES = {
    "setup.cfg": "[sqla_testing]\nrequirement_cls=sqlalchemy_suite:Requirements\nprofile_file=profiles.txt\n[db]\n",
    # Without this, the suite would rewrite the URL to a local file and attach another.
    "conftest.py": "from raftplug_sqlite.dialect import Dialect\nDialect.load_provisioning = lambda: None\n"
    "from sqlalchemy.testing.plugin.pytestplugin import *\n",
    "test_suite.py": "from sqlalchemy.testing.suite import *\n",
    "test_alembic.py": "from alembic.testing.suite import *\n",
}

if __name__ == "__main__":
    with NodeProcesses("sqlite") as cluster:
        for name, text in FILES.items():
            (cluster.directory / name).write_text(text)
        url = f"sqlite+raftplug:///default?timeout=5&url={cluster.server.url}"
        command = [sys.executable, "-m", "pytest", "-q", "--dburi", url, "-k", SELECTED, *sys.argv[1:]]
        signal.signal(signal.SIGINT, lambda *_: None)  # Let pytest report after Ctrl-C.
        sys.exit(
            subprocess.call(
                command, cwd=cluster.directory, env={**os.environ, "PYTHONPATH": str(Path(__file__).resolve().parent)}
            )
        )
