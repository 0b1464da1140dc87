### New attributes that need a migration

In these cases, [write a `migrate` method](../migrations.md#convert-the-state) that assigns the new attribute in each
stored object:

- The attribute belongs to a plain class, which declares no fields. A default in the class body is not enough, because
  it is not stored in the objects.
- The attribute belongs to a nested `Replicated` object, and its value depends on the arguments of `__init__`.
- The attribute belongs to a nested `Replicated` object whose `__init__` converts an argument, as `Decimal(price)` does.

### Limits of migrate

- `migrate` works on a copy of all stored values. It cannot use `logged.emit` or `logged.delete`.
- It cannot reach an object that only a timer's argument holds, so that object keeps its old fields. If the timer needs
  a new field, it [fails and is kept](../side-effects.md#timers-that-fail).
- It does not convert
  [outbox messages or cached results](objects.md#old-messages-and-cached-results-after-a-code-change).
- It gets no trial run if [`serves_versions`](../migrations.md#migrate-without-a-pause) applies.

### Changes to types, fields and timers

These changes need an extra step if they affect a stored value, a message in the outbox, or a result that is cached for
an idempotency key:

| change | what to do |
|---|---|
| replace an attribute with a property or method of the same name | Rename the attribute in version 2, and add the property or method in version 3. For a method, version 3's `migrate` must `del` the old attribute. |
| change a type annotation so that stored values no longer match it | Increase the version and convert the values in `migrate`, or allow both types. |
| add a field without a default | Increase the version, and assign the field in `migrate`. A new field of a frozen class always needs a default. |
| remove a field that has no default, or any field of a named tuple or of a frozen class with slots | Increase the version. |
| store a new class or Enum member, or set a timer for a new method | Increase the version, and use the new class, member or timer only once `logged.version()` has reached that version. Otherwise a node with the old code reports `code_needed` until you complete the rollout. |
| make a class frozen | Nothing. But once frozen objects are stored, you can neither unfreeze the class nor roll back. To make the objects mutable again, convert them in `migrate` to a class with a different name. |
| add a member to a `Flag` | Add it at the end, because flags are stored as numbers. |
| rename the `Replicated` class itself | Start the nodes with [`renamed`](commands.md#rename-a-cluster-or-a-state-machine). |
| rename a stored class or an Enum member | Keep the stored name. For a class, declare `raftplug.Types(Old=New)`. For an Enum member, add the alias `OLD = NEW` after the member. |
| rename a timer's method, or change its parameters | Give the new method a different name. Keep the old method until its timers, including the [failed ones](../side-effects.md#timers-that-fail), are gone. |

An old caller that reads an object, changes it and sends it back keeps the fields that its class lacks. But a new object
gets their defaults, even one from `dataclasses.replace`.
