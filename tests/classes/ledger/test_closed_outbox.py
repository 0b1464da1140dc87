"""Closing an outbox ends the wait of its worker."""

from concurrent.futures import ThreadPoolExecutor

import raftplug
from raftplug.testing import ThreeNodes
from support.waiting import wait_until


class Mailer(raftplug.Replicated):
    @raftplug.replicated
    def send(self, text):
        raftplug.logged.emit(text)


def test_outbox_close_ends_a_waiting_worker_and_ack_still_works():
    with ThreadPoolExecutor(1) as pool, ThreeNodes(Mailer) as three:
        mailer = raftplug.proxy(Mailer, three.client, 60)
        outbox = raftplug.outbox(mailer, lease=600)
        mailer.send("first")
        worker = pool.submit(list, outbox)
        wait_until(lambda: outbox.backlog().leased, "the first delivery")
        outbox.close()
        (message,) = worker.result(60)
        assert outbox.ack(message)
        mailer.send("second")
        assert outbox.receive() is None
        assert raftplug.outbox(mailer).receive().body == "second"
