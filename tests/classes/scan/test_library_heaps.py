"""`heapq` bypasses change tracking, so an installed library must not use it on a list that may be stored."""

import importlib
import sys

import pytest

from raftplug.errors import UnsafeCode

SHOP = """
import raftplug, heap_library
class Shop(raftplug.Replicated):
    def __init__(self):
        self.jobs = [3, 1]
    @raftplug.replicated
    def add(self, job):
        return heap_library.use(self.jobs, job)
"""


@pytest.fixture
def load(tmp_path, monkeypatch):
    def load(library):
        (tmp_path / "heap_shop.py").write_text(SHOP)
        (tmp_path / "heap_library.py").write_text(f"import heapq\nfrom heapq import heappush\n{library}\n")
        (info := tmp_path / "heaps-1.dist-info").mkdir()
        (info / "METADATA").write_text("Name: heaps\nVersion: 1\n")
        (info / "RECORD").write_text("heap_library.py,,\n")
        monkeypatch.syspath_prepend(tmp_path)
        return importlib.import_module("heap_shop").Shop

    yield load
    for name in ("heap_shop", "heap_library"):
        sys.modules.pop(name, None)


@pytest.mark.parametrize(
    "library",
    [
        "def use(h, x): heapq.heappush(h, x)",
        "def use(h, x): heapq.heappop(h.jobs)",
        "def use(h, x):\n push = heappush\n alias = h\n push(alias, x)",
        "def use(h, x):\n if h is None: h = []\n heappush(h, x)",
        "def use(h, x):\n own = h\n if x: own = []\n heappush(own, x)",
        "def use(h, x):\n own = h or []\n heappush(own, x)",
        "def use(h, x): heappush(h[0], x)",
        "def use(*given): heappush(given[0], 1)",
        "def use(h, x): heappush(h.get('jobs'), x)",
        "def use(h, x):\n for inner in h: heappush(inner, x)",
        "def use(h, x):\n first, second = h\n heappush(second, x)",
        "def use(h, x):\n both = [[], h]\n heappush(both[1], x)",
        "def use(h, x):\n heaps = {}\n heaps[x] = h\n heappush(heaps[x], x)",
        "def use(h, x):\n def push(): heappush(h, x)\n push()",
        "def use(h, x): deeper(h)\ndef deeper(h): heapq.heapify(h)",
    ],
)
def test_class_is_refused_if_a_library_may_use_a_stored_list_as_a_heap(load, library):
    with pytest.raises(UnsafeCode, match=r"(?s)heap_library\.use, which uses .*a copy.*ACCEPT_REFUSED_CODE"):
        load(library)


@pytest.mark.parametrize(
    "library",
    [
        *(
            f"def use(h, x):\n own = {new}\n heappush(own, x)\n return heapq.heappop(own)"
            for new in ("[]", "[x]", "[4, 5, 6]", "[*h]", "list(h)", "sorted(h)", "[i for i in h]")
        ),
        "def use(h, x):\n both = [[], []]\n heappush(both[x], x)\n return heapq.heappop(both[x])",
        "import collections\ndef use(h, x):\n by = collections.defaultdict(list)\n"
        " heappush(by[x], x)\n return by[x][0]",
        "def use(h, x): return heapq.nsmallest(1, [x, *h])[0]",
        "class Heap:\n def __init__(self, h):\n  self.h = list(h)\n  heapq.heapify(self.h)\n"
        "def use(h, x): return Heap([x, *h]).h[0]",
    ],
)
def test_library_may_use_a_list_that_it_has_created_as_a_heap(load, library):
    assert load(library)().add(0) == 0
