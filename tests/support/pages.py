"""The pages of the manual, for tests that run their examples."""

from pathlib import Path

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
PLUGIN_GUIDE = "\n".join(
    (DOCS / "plugins" / f"{name}.md").read_text()
    for name in ("index", "machines", "time-and-leases", "transports", "services", "hooks", "testing")
)
