"""Each test runs at some point: by default, in one part of the slow cases, or in all parts."""

from collections import Counter

import pytest

from support import selection
from support.extras import import_large

TESTS = """
import pytest

def test_quick(): ...

@pytest.mark.slow_cases
@pytest.mark.parametrize("number", range(60))
def test_matrix(number): ...

@pytest.mark.slow
@pytest.mark.every_commit
@pytest.mark.parametrize("number", range(2))
def test_whole(number): ...
"""


def selected(directory, *options):
    names = []

    class Recorder:
        def pytest_collection_finish(self, session):
            names.extend(item.name for item in session.items)

    isolated = ["--disable-plugin-autoload", "--import-mode=importlib", "-p", "no:faulthandler", "-p", "no:logging"]
    assert pytest.main([str(directory), "--collect-only", *isolated, *options], plugins=[selection, Recorder()]) == 0
    return names


@pytest.mark.slow
def test_part_option_partitions_slow_cases_and_always_includes_every_commit_tests(tmp_path):
    (tmp_path / "test_sample.py").write_text(TESTS)
    (tmp_path / "pytest.ini").write_text("[pytest]\nmarkers =\n slow\n slow_cases\n every_commit\n")
    assert selected(tmp_path, "-m", "not slow") == ["test_quick", "test_matrix[0]"]
    runs = Counter(name for part in selection.PARTS for name in selected(tmp_path, "-m", "slow", f"--part={part}"))
    assert runs == {"test_whole[0]": 20, "test_whole[1]": 1} | {f"test_matrix[{n}]": 1 for n in range(1, 60)}


def test_import_large_fails_the_test_and_names_the_extra_if_the_package_is_missing():
    with pytest.raises(pytest.fail.Exception, match=r"no_such_package.*test-slow"):
        import_large("no_such_package")
