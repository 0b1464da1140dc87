"""A write through a pydantic model's `__dict__` causes a warning that names its line, and never rejects the class.

Each test fills the slots of `SOURCE`, in which `Shop.change` calls `Profile.edit`.  A line that must be reported ends
in "# here".
"""

import re
import sys
import textwrap
import types

import pytest

from raftplug.classes.scan import safety

MODEL = "class Profile(Mixin, pydantic.BaseModel)"
SOURCE = """
import dataclasses, operator, pydantic, raftplug

def fill(target, value):
    target["email"] = value  # fill

class Mixin:
    def merge(self, changes):
        vars(self).update(changes)  # merge
    def put(self, value, target):
        target["email"] = value  # put

{head}:
    email: str = ""
    def edit(self, email):
{edit}
{members}

class Shop(raftplug.Replicated):
    def __init__(self):
        self.profile = Profile()
    @raftplug.replicated
    def change(self, email: str):
{change}
        self.profile.edit(email)
"""


@pytest.fixture
def check(monkeypatch, caplog):
    """Create a `Shop`, and assert that the warnings name exactly the lines that end in `mark`."""

    def check(edit="pass", change="pass", members="", head=MODEL, mark="# here"):
        module = types.ModuleType("model_shop")
        monkeypatch.setitem(sys.modules, module.__name__, module)
        edit, change = (textwrap.indent(body, " " * 8) for body in (edit, change))
        source = SOURCE.format(edit=edit, change=change, members=textwrap.indent(members, " " * 4), head=head)
        exec(compile(source, "shop.py", "exec"), vars(module))  # noqa: S102
        shop = module.Shop()
        expected = [number for number, line in enumerate(source.split("\n"), 1) if line.endswith(mark)]
        assert [int(number) for number in re.findall(r"shop\.py:(\d+): ", caplog.text)] == expected
        return shop

    return check


@pytest.mark.parametrize(
    "edit",
    [
        "self.__dict__.update(email=email)  # here",
        "self.__dict__['email'] = email  # here",
        "vars(self)['email'] = email  # here",
        "del vars(self)['email']  # here",
        "getattr(self, '__dict__').clear()  # here",
        "object.__getattribute__(self, '__dict__').clear()  # here",
        "d = self.__dict__\nd['email'] = email  # here",
        "d = vars(self)\ne = d\ne |= {'email': email}  # here",
        "d = {} if not email else vars(self)\nd.pop('email')  # here",
        "(d := vars(self))['email'] = email  # here",
        "d = self.__dict__\n[d.pop(name) for name in ['email']]  # here",
        "def inner():\n    vars(self)['email'] = email  # here\ninner()",
        "operator.setitem(vars(self), 'email', email)  # here",
    ],
)
def test_a_models_write_to_its_dict_causes_a_warning(edit, check):
    check(edit)


@pytest.mark.parametrize(
    "change",
    [
        "vars(self.profile).update(email=email)  # here",
        "d = self.profile.__dict__\nd['email'] = email  # here",
        "vars(self.profile if email else Profile()).update(email=email)  # here",
        "for each in [self.profile]:\n    vars(each)['email'] = email  # here",
    ],
)
def test_a_write_to_a_models_dict_from_outside_causes_a_warning(change, check):
    assert check(change=change).change("new") is None


@pytest.mark.parametrize(
    ("edit", "mark"),
    [
        ("self.merge({'email': email})", "# merge"),
        ("fill(self.__dict__, email)", "# fill"),
        ("fill(value=email, target=vars(self))", "# fill"),
        ("self.put(email, vars(self))", "# put"),
        ("fill({}, vars(self))", "# nothing"),
    ],
)
def test_write_to_the_dict_of_a_model_in_a_mixin_or_helper_causes_a_warning(edit, mark, check):
    check(edit, mark=mark)


@pytest.mark.parametrize(
    "slots",
    [
        {"edit": "self.email = self.__dict__.get('email') + vars(self)['email']"},
        {"edit": "d = vars(self)\nd = dict(d)\nd['email'] = email"},
        {"edit": "vars(self).copy().update(email=email)\nmerged = vars(self) | {}\nmerged.clear()"},
        {"edit": "other = {}\nother.update(vars(self))\ngetattr(self, 'email', {}).clear()"},
        {"change": "vars(self)['last'] = email\nd = self.__dict__\nd.update(last=email)"},
        {"members": "def model_post_init(self, context):\n    self.__dict__['email'] = ''"},
        {"members": "def __setattr__(self, name, value):\n    vars(self)[name] = value"},
        {"members": "@pydantic.model_validator(mode='after')\ndef tidy(self):\n    return vars(self).update() or self"},
        {
            "edit": "self.mail = email",
            "members": "mail = property()\n@mail.setter\ndef mail(self, value):\n    vars(self)['email'] = value",
        },
        {"edit": "self.raw()", "members": "@raftplug.unchecked\ndef raw(self):\n    vars(self).clear()"},
        {"change": "vars(self.profile).clear()", "head": "@dataclasses.dataclass\nclass Profile"},  # It raises.
    ],
)
def test_a_read_or_a_tracked_write_of_a_dict_causes_no_warning(slots, check):
    check(**slots)


LIBRARY = """
class Base(__import__("pydantic").BaseModel):
    def patch(self, changes):
        [self._put(*each) for each in changes.items()]
    def _put(self, name, value):
        self.__dict__[name] = value
    def __setitem__(self, name, value):
        self.__dict__[name] = value
    def unused(self):
        self.__dict__.clear()
    @__import__("raftplug").unchecked
    def exempt(self):
        self.__dict__.clear()
"""


def test_a_write_in_a_model_from_another_package_causes_a_warning(check, monkeypatch, caplog):
    library = types.ModuleType("model_library")
    monkeypatch.setitem(sys.modules, library.__name__, library)
    exec(compile(LIBRARY, "library.py", "exec"), vars(library))  # noqa: S102
    check("self.patch({'email': email})\nself.exempt()", head="import model_library\nclass Profile(model_library.Base)")
    assert sorted(re.findall(r"library\.py:(\d+): ", caplog.text)) == ["6", "8"]


def test_exception_in_the_untracked_write_scan_does_not_reject_the_class(check, monkeypatch):
    monkeypatch.setattr(safety, "untracked_writes", lambda *_: 1 / 0)
    assert check("vars(self).update(email=email)").change("new") is None
