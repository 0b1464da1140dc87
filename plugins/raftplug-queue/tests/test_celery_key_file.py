"""Tests that the transport option `key_file` reads a file by the same rules as a node."""

import contextlib

import pytest
from kombu import Connection
from raftplug_queue import WorkQueue
from raftplug_queue.celery.broker import Broker

from raftplug import Node
from raftplug.errors import InvalidArgument

KEY = "0123456789abcdef" * 2
URL = "memory://celery-key-file"


def broker_with(file, text):
    file.write_text(text, encoding="utf-8")
    options = {"url": URL, "key_file": str(file)}
    return Broker(Connection("raftplug://", transport_options=options).transport.options.place)


@pytest.mark.parametrize("text", [KEY, f"\ufeff{KEY},\r\n", f"{KEY}, {KEY[::-1]}\n", f"revoke:web\n{KEY}\n"])
def test_broker_connects_with_each_supported_key_file_format(tmp_path, text):
    options = {"url": URL, "key": KEY, "group": "queue", "data_dir": tmp_path / "n1"}
    with (
        Node("n1", peers=["n1"], state_machine=WorkQueue(), bootstrap=True, **options),
        contextlib.closing(broker_with(tmp_path / "key", text)) as broker,
    ):
        broker.connect(60)
        assert broker.has_connected


def test_key_file_with_comma_separated_revocations_is_rejected(tmp_path):
    with pytest.raises(InvalidArgument, match="each revocation on a line of its own"):
        broker_with(tmp_path / "key", f"{KEY}\nrevoke:web,checkout-service\n")
