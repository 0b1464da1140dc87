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
        tests=(_TESTS + "two_processes_never_have_one_directory[python-all_but_the_data]",),
    ),
    Mutant(
        "the lock is not on the directory",
        DIRECTORY,
        "Directory.lock",
        "self._locked(os.open(self.path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC))",
        "os.open(self.path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)",
        tests=(_TESTS + "a_restore_takes_the_place_of_one_that_was_killed_and_of_nothing_else",),
    ),
    Mutant(
        "the lock is not on the database",
        DIRECTORY,
        "Directory.hold",
        "self._locked(os.open(self.file, os.O_RDWR | os.O_NOFOLLOW | os.O_CLOEXEC))",
        "os.open(self.file, os.O_RDWR | os.O_NOFOLLOW | os.O_CLOEXEC)",
        tests=(_TESTS + "two_processes_never_have_one_directory[python-by_a_hard_link]",),
    ),
    Mutant(
        "a directory in the place of the node's is not noticed",
        "storage/watch.py",
        "Watch._stat",
        "if identity_of(os.stat(directory.path)) != directory.identity:",
        "if False:",
        tests=(_TESTS + "what_was_done_to_the_files_is_found_before_the_next_commit_ends",),
    ),
    Mutant(
        "a file that was written to is not noticed",
        "storage/watch.py",
        "Watch._stat",
        "status.st_size, status.st_mtime_ns",
        "status.st_size, 0",
        tests=(_TESTS + "what_was_done_to_the_files_is_found_before_the_next_commit_ends",),
    ),
    Mutant(
        "a node that writes nothing looks at its files once",
        LOOP,
        "NodeLoop._verified",
        "self._clock() + _VERIFY_US",
        "NEVER",
        tests=(_TESTS + "a_node_that_writes_nothing_finds_what_was_done_to_its_files",),
    ),
    Mutant(
        "a start writes before it can be refused",
        "node/start/startup_checks.py",
        "StartupChecks.open",
        ", begin=False, is_quick=True)\n        if not is_new",
        ")\n        if not is_new",
        tests=(_TESTS + "a_start_that_is_refused_leaves_every_byte_as_it_was",),
    ),
    Mutant(
        "a new directory is not synced in the one above it",
        DIRECTORY,
        "Directory.make",
        "sync(os.path.dirname(path))",
        "pass",
        tests=(_TESTS + "what_gets_a_name_is_on_the_disk_before_and_its_name_is_afterwards[founding]",),
    ),
    Mutant(
        "a restore removes what it did not make",
        "client/restore.py",
        "_remove_unfinished",
        "if set(os.listdir(path)) - unfinished.parts():",
        "if False:",
        tests=(_TESTS + "a_restore_takes_the_place_of_one_that_was_killed_and_of_nothing_else",),
    ),
    Mutant(
        "who founds a directory too late writes over what is there",
        DISK,
        "DirectoryStorage._create_journal",
        "if FILE_NAME in directory.parts():",
        "if False:",
        tests=(_TESTS + "one_of_many_that_found_a_directory_at_once_has_it",),
    ),
    Mutant(
        "who founds a directory too late removes what is there",
        DISK,
        "DirectoryStorage._create_journal",
        "            raise WrongDirectory(",
        "            directory.unmake()\n            raise WrongDirectory(",
        tests=(_TESTS + "one_of_many_that_found_a_directory_at_once_has_it",),
    ),
    Mutant(
        "the files are not looked at before a commit",
        DISK,
        "DirectoryStorage._apply",
        "self._run_check(self._watch.verify)",
        "pass",
        tests=(_TESTS + "what_was_done_to_the_files_is_found_before_the_next_commit_ends",),
    ),
    Mutant(
        "the files are not compared after a commit",
        "storage/watch.py",
        "Watch.note",
        "if name in states and states[name].identity != before.identity:",
        "if False:",
        tests=(_TESTS + "what_is_done_to_the_files_during_a_commit_is_found_at_its_end",),
    ),
    Mutant(
        "the size of a truncated file becomes the right one",
        "storage/watch.py",
        "Watch._remember",
        "if name in states and name != FILE_NAME:",
        "if False:",
        tests=(
            "tests/storage/test_journal_damage.py::"
            "test_a_truncated_file_is_damage_also_when_the_nodes_own_commits_extend_it",
        ),
    ),
    Mutant(
        "a directory without its journal is new",
        DISK,
        "DirectoryStorage._open_rows",
        "if found and not _is_unfinished(directory.path, names):",
        "if False:",
        tests=(_TESTS + "a_deleted_part_of_a_killed_nodes_directory_is_named_and_nothing_is_called_new",),
    ),
    Mutant(
        "the umask decides who reads a file",
        "storage/filesystem.py",
        "create",
        "    if system.IS_POSIX:\n        os.fchmod(descriptor, 0o600)\n",
        "",
        tests=(_TESTS + "no_other_user_reads_a_data_directory_whatever_the_umask",),
    ),
    Mutant(
        "a copy without room stays",
        "storage/journal.py",
        "Journal.begin",
        '                    self._files.remove(name + ".new")\n                    raise',
        "                    raise",
        tests=(_TESTS + "a_copy_that_fails_in_the_middle_is_removed",),
    ),
    Mutant(
        "a child keeps the lock on its parent's directory",
        DIRECTORY,
        "Directory.__init__",
        "follow(self)",
        "pass",
        tests=("tests/node/test_forks.py::test_a_child_that_outlives_its_parent_holds_nothing_and_spoils_nothing",),
    ),
)
