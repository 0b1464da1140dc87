"""`Fleet`: a `World` whose nodes can be restarted with different state machine code."""

from raftplug.machine.state_machine import Snapshot, StateMachine
from raftplug.node.shutdown import Shutdown
from raftplug.replica.agreement.entries import seals_in
from support.world import IDS, World


class Plain(StateMachine):
    """Adds `rate` times each amount.  A different `rate` without a different `code` (version) is a host fault."""

    def __init__(self, code="old", rate=1, shows=lambda value: value):
        self.code_version, self.rate, self.shows, self.value = code, rate, shows, 0

    def apply_transition(self, amount):
        self.value += self.rate * amount
        return self.shows(self.value)


class Bank(Plain):
    def create_snapshot(self, index, term):
        return Snapshot(index, term, self.value)

    def set_snapshot(self, snapshot):
        self.value = snapshot.data


class Digested(Bank):
    def digest(self):
        return b"%d" % self.value


def doubling():
    return Bank("new", 2)


class Fleet(World):
    def __init__(self, core, machine=Bank, **options):
        super().__init__(core, machine=machine, **options)
        self.first = self.elect()
        self.followers = [id for id in IDS if id != self.first]
        self.run(300)

    def add(self, amount, at=None):
        return self.result(self.propose(at or self.elect(), amount))

    def stop(self, id):
        self.until(Shutdown(self.nodes[id]).step)
        self.nodes.pop(id).close()

    def start(self, machine, *ids, **options):
        self.machine = machine
        for id in ids:
            self.restart(id, **options)

    def deploy(self, machine, *ids, until=lambda agreement: agreement.is_ready()):
        for id in ids:
            self.stop(id)
            self.start(machine, id)
            self.until(lambda id=id: until(self.driver(id).agreement))

    def lose_power(self):
        self.nodes.clear()
        for rows in self.rows.values():
            rows.outcome_file.host_boot += b"+"

    def values(self):
        return [self.result(self.read(id, 15_000)) for id in self.nodes]

    def problems(self, id):
        return {each["code"]: each["text"] for each in self.driver(id).status()["problem_details"]}

    def has(self, status, *ids):
        return all(self.driver(id).replica_status.has(status) for id in ids)

    def acts(self):
        log = self.raft(self.elect()).log
        return [seal.act for _, seal in seals_in(log, 0, log.last_index)]
