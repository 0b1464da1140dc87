"""Tests for use in a REPL or notebook: reprs, helpful errors, and classes that are patched or reloaded."""

import importlib
import sys
from unittest import mock

import pytest

import raftplug
from raftplug import errors
from raftplug.machine.fingerprint import code_of
from raftplug.testing import VirtualCluster

SOURCE = """
import dataclasses, time, raftplug

@dataclasses.dataclass
class Step:
    size: int

class Counter(raftplug.Replicated):
    value = 0

    @raftplug.replicated
    def add(self, step: Step):
        self.value += step.size
        return self.value

    @property
    def total(self):
        return self.value

def doubled(self, step: Step):
    self.value += 2 * step.size
    return self.value

def tripled(self, step: Step):
    self.value += 3 * step.size
    return self.value

def timed(self, step):
    self.value = time.time()
"""


@pytest.fixture
def module(tmp_path, monkeypatch):
    (tmp_path / "notebook_counter.py").write_text(SOURCE)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr("raftplug.typed.reloads._watched", {})
    yield importlib.import_module("notebook_counter")
    del sys.modules["notebook_counter"]


def patch(function, new):
    """Overwrite a replicated method in place, as `%autoreload` does, though only as far as plain Python can."""
    raftplug.replicated(new)
    function.__closure__[function.__code__.co_freevars.index("method")].cell_contents = new
    function.__dict__ = {**vars(new), "__wrapped__": new}


def new_node(machine, tmp_path):
    url = f"memory://{tmp_path.name}"
    return raftplug.Node("a", peers=["a"], url=url, data_dir=tmp_path / "a", state_machine=machine, bootstrap=True)


def test_proxy_repr_names_the_class_and_group_without_a_running_node(module, tmp_path):
    kind = module.Counter
    node = new_node(kind(), tmp_path)
    objects = raftplug.objects(kind, node, group="g")
    for text, proxy in {
        "<Proxy of Counter in group 'default'>": raftplug.proxy(kind, node),
        "<AsyncProxy of Counter in group 'default'>": raftplug.async_proxy(kind, node),
        "<Proxy of Counter['k'] in group 'g', idempotency key 'i'>": raftplug.idempotent(objects["k"], "i"),
        "<AsyncProxy of Counter['k'] in group 'default'>": raftplug.async_objects(kind, node)["k"],
    }.items():
        assert repr(proxy) == text
        with pytest.raises(AttributeError, match=r"def get_value\(self\): return self.value"):
            _ = proxy.value
        with pytest.raises(AttributeError, match=r"def set_value\(self, value\).*@raftplug.replicated"):
            proxy.value = 1
    assert repr(objects) == "<Objects of Counter in group 'g'>"
    with pytest.raises(AttributeError, match=r"objects\[key\].add"):
        _ = objects.add


def test_new_instances_use_and_rescan_a_method_patched_by_autoreload(module):
    kind = module.Counter
    codes = {code_of(kind()).id}
    for new, result in ((module.doubled, 2), (module.tripled, 3)):
        patch(kind.add, new)
        assert kind().add(module.Step(1)) == result
        assert isinstance(kind(), kind) and type(kind()) is type(kind())
        codes.add(code_of(kind()).id)
    assert len(codes) == 3
    patch(kind.add, module.timed)
    with pytest.raises(errors.UnsafeCode):
        kind()


def test_methods_added_to_the_class_work_on_new_keyed_objects_but_not_on_old_instances(module):
    kind = module.Counter
    older = kind()
    kind.doubled = raftplug.replicated(module.doubled)
    kind.twice = lambda self: 2 * self.value
    with pytest.raises(errors.InvalidArgument, match="before Counter was reloaded, make a new one"):
        older.doubled(module.Step(1))
    with VirtualCluster(raftplug.keyed(kind)) as cluster:
        counter = raftplug.objects(kind, cluster.client)["k"]
        assert (counter.doubled(module.Step(1)), counter.twice()) == (2, 4)


def test_mocking_or_profiling_a_method_is_not_treated_as_a_class_reload(module):
    kind = module.Counter
    kind()
    kind.add.__code__ = kind.add.__code__.replace()
    with mock.patch.object(kind, "total", property(lambda self: 7)):
        assert kind().total == 7
    assert type(kind()) is kind


@pytest.mark.slow
def test_proxy_made_before_a_class_reload_advises_a_new_proxy_for_reloaded_types_or_new_methods(module):
    step = module.Step(1)
    with VirtualCluster(raftplug.keyed(module.Counter)) as cluster:
        objects = raftplug.objects(module.Counter, cluster.client)
        importlib.reload(module)
        assert objects.atomically(raftplug.Call("k", module.Counter.add, step)) == (1,)
        assert raftplug.getter(objects["k"], module.Counter.total)() == 1
        with pytest.raises(errors.InvalidTransition, match=r"defined again.*a new proxy"):
            objects["k"].add(module.Step(1))
        module.Counter.twice = lambda self: 2 * self.value
        with pytest.raises(AttributeError, match="reloaded since: make a new proxy"):
            objects["k"].twice()


def test_node_warns_that_it_still_runs_the_old_code_after_its_class_is_reloaded(module, tmp_path, caplog):
    node = new_node(module.Counter(), tmp_path)
    assert repr(node) == "<Node 'a' of group 'default': not started>"
    with node:
        assert raftplug.proxy(module.Counter, node).add(module.Step(1)) == 1
        assert repr(node).endswith(": running, leader 'a'>") and "still runs" not in caplog.text
        importlib.reload(module)
        assert raftplug.proxy(module.Counter, node).add(module.Step(1)) == 2
        assert "node a still runs Counter as it was before its reload" in caplog.text
        with pytest.raises(errors.DirectoryInUse, match="seems to be this one"):
            new_node(module.Counter(), tmp_path).start()
    assert repr(node).endswith(": stopped>")
