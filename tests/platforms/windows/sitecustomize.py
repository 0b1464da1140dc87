"""Simulates Windows: with this directory on PYTHONPATH, a process lacks Python's POSIX-only APIs."""

# On Linux, these standard modules expect the names that are removed below, so import them first.
import asyncio  # noqa: F401
import concurrent.futures.thread  # noqa: F401
import multiprocessing.connection  # noqa: F401
import os
import select
import shutil
import signal
import socket
import sys
import tempfile  # noqa: F401
import time
from types import SimpleNamespace


def disk_usage(path, statvfs=os.statvfs):
    """Windows has `shutil.disk_usage`, although it lacks `statvfs`."""
    found = statvfs(path)
    return SimpleNamespace(free=found.f_bavail * found.f_frsize, total=found.f_blocks * found.f_frsize)


shutil.disk_usage = disk_usage
sys.modules.update(dict.fromkeys(["fcntl", "grp", "pwd", "resource", "termios"]))
for module, names in {
    os: "O_CLOEXEC O_DIRECTORY O_NOFOLLOW O_NONBLOCK fchmod fchown fdatasync fork geteuid getuid killpg pread pwrite "
    "register_at_fork statvfs",
    select: "POLLERR POLLHUP POLLIN POLLNVAL POLLOUT epoll poll",
    signal: "SIGALRM SIGCHLD SIGCONT SIGHUP SIGKILL SIGQUIT SIGSTOP SIGUSR1 SIGUSR2 pthread_sigmask setitimer",
    socket: "AF_UNIX MSG_DONTWAIT MSG_NOSIGNAL",
    time: "CLOCK_BOOTTIME clock_gettime",
}.items():
    for name in names.split():
        vars(module).pop(name, None)
socket.socketpair = lambda pair=socket.socketpair: pair(1)  # Windows has socketpair, but not AF_UNIX.
