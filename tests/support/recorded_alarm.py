"""A class before and after an edit, for the data in golden/releases/more/.  Never change, rename or move it."""

import raftplug
from raftplug import logged


def alarm_class(is_edited):
    """Return the class.  The edit adds an attribute.  `__init__` sets a timer for the method whose name sorts last."""

    class Alarm(raftplug.Replicated):
        def __init__(self):
            self.timer = logged.call_later(3650 * 86400, self.wake)
            if is_edited:
                self.label = "added"

        @raftplug.replicated
        def cancel(self):
            return logged.cancel(self.timer)

        @raftplug.replicated
        def wake(self):
            pass

    return Alarm
