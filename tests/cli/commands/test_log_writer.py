"""`LogWriter`, the log handler of `raftplug node`, never blocks its caller, and counts the lines that it drops."""

import logging
import os

import pytest

from raftplug.cli.commands.node.log_writer import LogWriter


def log(writer, text):
    writer.handle(logging.makeLogRecord({"msg": text}))


@pytest.mark.parametrize("is_blocking", [True, False])
def test_log_writer_never_blocks_on_a_full_pipe_and_counts_dropped_lines(is_blocking):
    source, sink = os.pipe()
    os.set_blocking(sink, is_blocking)
    with open(source) as reader, open(sink, "w") as stream:
        writer = LogWriter(stream)
        for number in range(500):
            log(writer, f"{number} {'x' * 10_000}")
        assert [problem.code for problem in writer._problems()] == ["log_lines_dropped"]
        accounted = 0
        while accounted < 500:
            number, text = reader.readline().split(" ", 1)
            if "dropped" in text:
                accounted += int(number)
            else:
                assert (int(number), len(text)) == (accounted, 10_001)
                accounted += 1
        log(writer, "end")
        assert (accounted, reader.readline(), writer._problems()) == (500, "end\n", [])


def test_log_writer_counts_lines_lost_to_write_errors(tmp_path):
    with open(tmp_path / "log", "w") as writable, open(tmp_path / "log") as stream:
        writer = LogWriter(stream)
        log(writer, "a")
        log(writer, "b")
        writer.flush()
        os.dup2(writable.fileno(), stream.fileno())
        log(writer, "c")
        writer.flush()
    warning, line = (tmp_path / "log").read_text().splitlines()
    assert warning.startswith("2 log lines were dropped") and line == "c"
