"""The option `key_file` reads a file by the same rules as a node."""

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
def test_each_form_of_a_key_file_reaches_the_group(tmp_path, text):
    options = {"url": URL, "key": KEY, "group": "queue", "data_dir": tmp_path / "n1"}
    with (
        Node("n1", peers=["n1"], state_machine=WorkQueue(), bootstrap=True, **options),
        contextlib.closing(broker_with(tmp_path / "key", text)) as broker,
    ):
        broker.connect(60)
        assert broker.version


def test_a_list_of_revoked_names_makes_no_name_a_key(tmp_path):
    with pytest.raises(InvalidArgument, match="each revocation on a line of its own"):
        broker_with(tmp_path / "key", f"{KEY}\nrevoke:web,checkout-service\n")
