"""What a running node knows to be damaged in its journal, until `Journal.mend` has repaired it.

A start, the scrubber, a failed read or a failed checksum can each find damage, in any thread.  They only note it here.
The repair needs no more than the newest damaged pair of files, since it replaces that pair and all older ones.
"""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(slots=True)
class Damage:
    """The damage that is not repaired yet.  Change it only while holding the journal's lock.

    Attributes:
        text: describes the first finding, for the operator; empty if there is no damage.
        pair: the newest pair of files that is damaged; 0 if none is.
        has_format_file: whether the file `raftplug.journal` is damaged, which names the directory's format.
        lost_rows: table, name and number of the large rows whose values may be wrong.  Copying them does not repair
            them, so the journal's owner must write them again or delete them.
    """

    text: str = ""
    pair: int = 0
    has_format_file: bool = False
    lost_rows: set[tuple[str, str, int]] = field(default_factory=set)

    def note(self, pair: int, text: str) -> None:
        """Record a finding in a pair of files."""
        self.pair = max(self.pair, pair)
        self.text = self.text or text
