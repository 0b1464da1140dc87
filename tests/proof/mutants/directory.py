"""The data directory: its lock, its watch, its parts, its modes, and what a start may write."""

from mutants.mutant import Mutant

DIRECTORY = "storage/directory.py"
DISK = "storage/disk.py"
LOOP = "node/loop.py"
_TESTS = "tests/storage/test_directory.py::test_"

MUTANTS = (
    Mutant(
        "the lock is not taken",
        DIRECTORY,
        "Directory._locked",
        "system.lock(descriptor)",
        "pass",
        tests=(
            _TESTS
            + "second_process_gets_directory_in_use_through_any_alias_of_a_locked_directory[python-all_but_the_data]",
        ),
    ),
    Mutant(
        "the lock is not on the directory",
        DIRECTORY,
        "Directory.lock",
        "self._locked(os.open(self.path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC))",
        "os.open(self.path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)",
        tests=(_TESTS + "restore_replaces_an_interrupted_restore_but_no_other_existing_directory",),
    ),
    Mutant(
        "the lock is not on the database",
        DIRECTORY,
        "Directory.hold",
        "self._locked(os.open(self.file, os.O_RDWR | os.O_NOFOLLOW | os.O_CLOEXEC))",
        "os.open(self.file, os.O_RDWR | os.O_NOFOLLOW | os.O_CLOEXEC)",
        tests=(
            _TESTS
            + "second_process_gets_directory_in_use_through_any_alias_of_a_locked_directory[python-by_a_hard_link]",
        ),
    ),
    Mutant(
        "a directory in the place of the node's is not noticed",
        "storage/watch.py",
        "Watch._stat",
        "if identity_of(os.stat(directory.path)) != directory.identity:",
        "if False:",
        tests=(_TESTS + "commit_fails_if_another_process_changed_the_files_beforehand",),
    ),
    Mutant(
        "a file that was written to is not noticed",
        "storage/watch.py",
        "Watch._stat",
        "status.st_size, status.st_mtime_ns",
        "status.st_size, 0",
        tests=(_TESTS + "commit_fails_if_another_process_changed_the_files_beforehand",),
    ),
    Mutant(
        "a node that writes nothing looks at its files once",
        LOOP,
        "NodeLoop._verified",
        "self._clock() + _VERIFY_US",
        "NEVER",
        tests=(_TESTS + "idle_node_stops_or_repairs_itself_when_another_process_changes_its_files",),
    ),
    Mutant(
        "a start writes before it can be refused",
        "node/start/startup_checks.py",
        "StartupChecks.open",
        ", begin=False, is_quick=True)\n        if not is_new",
        ")\n        if not is_new",
        tests=(_TESTS + "rejected_startup_leaves_the_data_directory_unchanged",),
    ),
    Mutant(
        "a new directory is not synced in the one above it",
        DIRECTORY,
        "Directory.make",
        "sync(os.path.dirname(path))",
        "pass",
        tests=(_TESTS + "files_are_synced_before_a_rename_and_their_directory_after_a_rename_or_mkdir[founding]",),
    ),
    Mutant(
        "a restore removes what it did not make",
        "offline/restore.py",
        "_remove_unfinished",
        "if set(os.listdir(path)) - unfinished.parts():",
        "if False:",
        tests=(_TESTS + "restore_replaces_an_interrupted_restore_but_no_other_existing_directory",),
    ),
    Mutant(
        "who founds a directory too late writes over what is there",
        DISK,
        "DirectoryStorage._create_journal",
        "if FILE_NAME in directory.parts():",
        "if False:",
        tests=(_TESTS + "only_one_of_several_concurrent_bootstraps_gets_the_directory",),
    ),
    Mutant(
        "who founds a directory too late removes what is there",
        DISK,
        "DirectoryStorage._create_journal",
        "            raise WrongDirectory(",
        "            directory.unmake()\n            raise WrongDirectory(",
        tests=(_TESTS + "only_one_of_several_concurrent_bootstraps_gets_the_directory",),
    ),
    Mutant(
        "the files are not looked at before a commit",
        DISK,
        "DirectoryStorage._apply",
        "self._run_check(self._watch.verify)",
        "pass",
        tests=(_TESTS + "commit_fails_if_another_process_changed_the_files_beforehand",),
    ),
    Mutant(
        "the files are not compared after a commit",
        "storage/watch.py",
        "Watch.note",
        "if name in states and states[name].identity != before.identity:",
        "if False:",
        tests=(_TESTS + "commit_fails_if_another_process_removes_or_replaces_the_files_during_its_sync",),
    ),
    Mutant(
        "the size of a truncated file becomes the right one",
        "storage/watch.py",
        "Watch._remember",
        "if name in states and name != FILE_NAME:",
        "if False:",
        tests=(
            "tests/storage/journal/test_journal_damage.py::"
            "test_external_truncation_is_detected_even_if_later_commits_extend_the_file",
        ),
    ),
    Mutant(
        "a directory without its journal is new",
        DISK,
        "DirectoryStorage._open_rows",
        "if found and not _is_unfinished(directory.path, names):",
        "if False:",
        tests=(_TESTS + "file_deleted_after_a_crash_is_reported_as_missing_rather_than_as_a_new_directory",),
    ),
    Mutant(
        "the umask decides who reads a file",
        "storage/filesystem.py",
        "create",
        "        if system.IS_POSIX:\n            try_chmod(descriptor, 0o600)\n",
        "",
        tests=(_TESTS + "data_directory_is_private_to_its_owner_under_any_umask",),
    ),
    Mutant(
        "a copy without room stays",
        "storage/journal/journal.py",
        "Journal.begin",
        '                    self._files.remove(name + ".new")\n                    raise',
        "                    raise",
        tests=(_TESTS + "crash_recovery_removes_its_partial_copy_if_the_disk_quota_is_exceeded",),
    ),
    Mutant(
        "a child keeps the lock on its parent's directory",
        DIRECTORY,
        "Directory.__init__",
        "follow(self)",
        "pass",
        tests=(
            "tests/runtime/test_forks.py::test_child_that_outlives_its_parent_neither_locks_nor_changes_the_data_directory",
        ),
    ),
    Mutant(
        "a completely full disk counts as unlimited",
        "runtime/disks.py",
        "free_bytes",
        "if disk.total",
        "if disk.free",
        tests=(
            "tests/system/test_other_disks.py::test_free_space_of_a_completely_full_disk_is_zero_instead_of_unlimited",
        ),
    ),
)
