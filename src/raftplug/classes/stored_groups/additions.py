"""Updates a stored object for inspection, by adding the attributes and fields that its class has gained since then.

A row is converted only when a node loads it, or when the background sweep reaches it (keyed/sweep.py).  Until then, the
row differs from what a method would see.  A logged schema includes the values that it adds, so they can be filled in
without the class.  `migrate` does require the class, so this module can only detect that a row still needs migrating.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from raftplug import codec
from raftplug.classes.evolution import schemas, undeclared
from raftplug.classes.evolution.schemas import PRIVATE_PREFIX, ClassSchema, Defaults, Interface
from raftplug.classes.keyed.class_changes import ClassChanges
from raftplug.classes.keyed.group import GroupState
from raftplug.classes.stored.values import Body, BodyDecoder, Instance, Pairs


class Addition(NamedTuple):
    """What one schema adds to the rows of one schema version.

    Attributes:
        initial: the encoded body of a new object, which supplies the values of the added attributes.
        attributes: the names of the attributes that the rows lack.
        defaults: the defaults of the fields that the rows lack.
    """

    initial: bytes
    attributes: list[str]
    defaults: Defaults


class Conversion(NamedTuple):
    """Updates objects that were stored with one schema version to what methods would see.

    Attributes:
        stored_version: the version of the class that wrote the rows.
        additions: what later schemas add, in log order.
        needs_class: whether `additions` are not enough, and converting the rows requires the class.
        superseded: the "Class.field" names whose stored values are obsolete, for example after a rename.
    """

    stored_version: int
    additions: list[Addition]
    needs_class: bool
    superseded: frozenset[str] = frozenset()

    def apply(self, body: Body, decoder: BodyDecoder) -> None:
        """Add the missing attributes and fields to the decoded object `body`, in place, one later schema at a time.

        Each default is decoded again for every use, rather than shared, because a later schema may add fields to it.
        """
        for addition in self.additions:
            for instance in list(body.instances):
                _add_fields(instance, addition.defaults.get(instance.class_name, {}), body, decoder)
            if addition.attributes:
                initial = decoder.decode(addition.initial)
                body.instances.extend(initial.instances)
                for name in addition.attributes:
                    body.subject.fields.setdefault(name, initial.subject.fields[name])


def conversions(head: dict[str, Any]) -> dict[int, Conversion]:
    """Return a `Conversion` for each schema version that rows may have, by number.

    `head` is the decoded metadata of a snapshot of a group that stores one object per key.
    """
    group = GroupState.from_plain(head["objects"])
    changes = ClassChanges(head.get("steps"))
    headers = {number: codec.decode(header) for number, header in head["editions"][0]}
    template_number, _ = group.initial
    newest = headers[template_number]["interface"]
    return {number: _conversion(header, newest, group, changes) for number, header in headers.items()}


def _conversion(header: dict[str, Any], newest: Interface, group: GroupState, changes: ClassChanges) -> Conversion:
    """Work out what must be added to the objects that were stored with the class description `header`.

    Args:
        header: the class version, and the interface, of those objects.
        newest: the attribute and field names of a newly created object.
        group: the group's metadata, including its current class version.
        changes: the logged class changes that have not been applied to all objects yet.
    """
    version = header["version"]
    attributes = schemas.attributes_of(header["interface"])
    fields = schemas.fields_of(header["interface"])
    required = header["interface"].get("required", {})
    needs_class = version < group.version and group.needs_migrate
    if not changes.count:
        # The group has never logged a schema, so the snapshot has no values for anything that an object lacks.  They
        # come from the code that loads the object, so converting such an object requires the class.
        return Conversion(version, [], needs_class or _lacks_names(attributes, fields, newest))

    additions = []
    interface = header["interface"]
    for change in changes.after(header.get("steps", 0)):
        schema = change.schema
        if schema.version <= group.version:
            interface = interface | {undeclared.SUPERSEDED: undeclared.superseded(interface, schema.interface)}
        added = [name for name in schema.interface["attributes"] if name not in attributes]
        defaults = schemas.missing_defaults(schema.defaults, fields, required)
        if added or defaults:
            additions.append(Addition(schema.late or schema.initial, added, defaults))
        if added and _shares_with_others(schema, added):
            needs_class = True
        attributes.update(added)
        fields = fields | schema.interface["fields"]
        required = schema.interface["required"]
    return Conversion(version, additions, needs_class, frozenset(interface.get(undeclared.SUPERSEDED, ())))


def _lacks_names(attributes: set[str], fields: dict[str, list[str]], newest: Interface) -> bool:
    """Return whether the `newest` schema has any name that an older schema, with `attributes` and `fields`, lacks.

    `attributes` are those of the replicated object itself.  `fields` maps each class stored inside it to its fields.
    """
    if not attributes.issuperset(newest["attributes"]):
        return True
    newest_fields = schemas.fields_of(newest)
    return any(set(newest_fields.get(class_name, ())).difference(names) for class_name, names in fields.items())


def _shares_with_others(schema: ClassSchema, added: list[str]) -> bool:
    """Return whether, in a new object of `schema`, an `added` attribute shares a container with an older attribute.

    An example is `self.new = self.old = []` in `__init__`.  In a stored object, `new` must then get the stored content
    of `old`.  Filling in the initial value would be wrong.
    """
    attributes = BodyDecoder().decode(schema.initial).subject.fields
    new = _containers_in([value for name, value in attributes.items() if name in added])
    old = _containers_in([value for name, value in attributes.items() if name not in added])
    return not new.isdisjoint(old)


def _containers_in(values: list[Any]) -> set[int]:
    """Return the ids of all containers among `values` or nested inside them."""
    found = set()
    pending = list(values)
    while pending:
        value = pending.pop()
        if id(value) in found or type(value) not in (list, Pairs, Instance):
            continue
        found.add(id(value))
        if type(value) is Pairs:
            pending += [item for _, item in value.items]
        elif type(value) is Instance:
            pending += value.fields.values()
        else:
            pending += value
    return found


def _add_fields(instance: Instance, defaults: dict[str, bytes], body: Body, decoder: BodyDecoder) -> None:
    """Give `instance`, which is nested in the decoded object `body`, each field in `defaults` that it lacks.

    `defaults` maps field names to encoded default values.
    """
    for name, encoded in defaults.items():
        if name.startswith(PRIVATE_PREFIX):
            # "~_name" is the pydantic private attribute "_name".  Add its default as an ordinary field.  If the
            # instance has a stored value for it, that value overrides the default when it is converted to JSON.
            name = name.removeprefix("~")
        if name not in instance.fields:
            default = decoder.decode(encoded)
            body.instances.extend(default.instances)
            (instance.fields[name],) = default.subject.fields.values()
