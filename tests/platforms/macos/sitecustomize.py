"""Simulates macOS: with this directory on PYTHONPATH, a process lacks Python's Linux-only APIs."""

import os
import resource
import select
import socket
import time

for module, names in {
    os: "fdatasync posix_fallocate posix_fadvise sched_getaffinity eventfd",
    resource: "RUSAGE_THREAD",
    select: "epoll",
    socket: "TCP_KEEPIDLE",
    time: "CLOCK_BOOTTIME",
}.items():
    for name in names.split():
        delattr(module, name)

if hasattr(os, "process_cpu_count"):  # Python 3.13 has already defined it using `sched_getaffinity`.
    os.process_cpu_count = os.cpu_count
