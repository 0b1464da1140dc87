"""pyrqlite's tests against a node: `python pyrqlite_suite.py CHECKOUT [PYTEST OPTIONS]`.

CHECKOUT is a clone of pyrqlite's repository, since its package has no tests.  The tests start `rqlited` for each
database; a stand-in for that program starts a raftplug node instead.
"""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

EXCLUDED = {"CheckBinaryInputForConverter": "is marked as failing with rqlite, and passes here"}
RQLITED = """#!{python}
import os, sys
address, directory = sys.argv[2].replace("localhost", "127.0.0.1"), sys.argv[-1]
node = ["node", "--id", "n1", "--peers", "n1", "--bootstrap", "--machine", "sqlite", "--url", "memory://rqlite"]
more = ["--data-dir", directory + "/n1", "--serve", "rqlite://" + address]
os.execv(sys.executable, [sys.executable, "-m", "raftplug", *node, *more])
"""

if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        program, source = Path(directory, "rqlited"), Path(sys.argv[1], "src").resolve()
        program.write_text(RQLITED.format(python=sys.executable))
        program.chmod(0o700)
        path = os.pathsep.join(filter(None, [str(source), os.environ.get("PYTHONPATH")]))
        chosen = ["-k", f"not ({' or '.join(EXCLUDED)})"]
        command = [sys.executable, "-m", "pytest", "-q", "--tb=short", "-o", "addopts=", *chosen, *sys.argv[2:], "test"]
        sys.exit(
            subprocess.call(command, cwd=source, env={**os.environ, "RQLITED_PATH": str(program), "PYTHONPATH": path})
        )
