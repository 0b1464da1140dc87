### Calls through a proxy

- If you omit an argument, its default comes from the class on the nodes, not from the caller's copy of the class.
- `[]`, `len`, `in` and `for` work on a blocking proxy if the class defines them.
- Check before you delete from a large dict or set. If a call raises after the deletion, restoring the key takes about
  60 ms per 100,000 items.

### Exceptions that reach the caller

The caller's error carries up to 64 KiB of the exception's attributes. An attribute that would exceed that is left out.
So is the exception's text, if it would show too many objects that refer to each other. An `ExceptionGroup` reaches the
caller as a plain `TransitionFailed`, without its exceptions.

### How stored values differ from ordinary objects

**Types and comparisons**

- Containers and objects in the state are instances of subclasses, so use `isinstance(x, dict)`, not `type(x) is dict`.
  Your `__eq__`, `__hash__` and ordering methods may still use `type(self)`. In other code, use `x.__class__` to get
  your class.
- Python evaluates `new < stored` as `stored > new`. So with `functools.total_ordering`, `__eq__` must compare the same
  fields as `__lt__`. Otherwise a derived comparison of a stored object raises `TypeError` at a tie with a new one, and
  `new > stored` is answered by your own `stored < new`.
- `json`, PyYAML and orjson write a stored value like a plain one. Give a serializer that goes by the exact class
  `copy.deepcopy(value)`.
- `vars()` of a stored dataclass instance is read-only.
- NumPy's scalars become built-in values, except as keys.
- Even with `StoredAs(secret=True)`, a value is not encrypted in the log, in snapshots or in backups.

**Containers**

- The state may contain reference cycles, but arguments and results must not.
- A stored set iterates in insertion order, once the call that stored it has ended. Until then, loop over it with
  `sorted()`. The determinism check demands that only where it is certain: after `self.name = set(…)` on every path to
  the loop.
- A read that looks up a missing key in a `defaultdict` does not store that key.
- An iterator that loops over the items that it has added raises `RuntimeError`, as in
  `self.items.extend(2 * x for x in self.items)`. That holds even for one that would end, such as a worklist. Pass a
  list, or use a `for` loop with `append` to visit the new items too.

**Time zones**

- A time whose zone comes from dateutil or pytz and has daylight saving time raises `InvalidTransition`: use a
  `ZoneInfo`. A fixed offset from such a library becomes a `datetime.timezone`.
- A `ZoneInfo` is stored by name, and a node cannot load a state with a name that it does not know. An upgrade of the
  operating system can remove names such as `US/Eastern`. So
  [give all nodes the same `tzdata`](../deploying-code.md#code-that-is-not-deterministic).

**Constants and class attributes**

- Storing a mutable constant copies it. For `self.status is OPEN`, make `OPEN` an Enum member, or a frozen object
  without a set. A call that changes a constant, such as a module-level dict or dataclass instance, raises
  `ReadOnlyState`. Through an alias, that is detected only for constants of up to about 100 items and fields in all.
- A node undoes a read's change to a module-level dataclass instance that a replicated method also uses. Such an
  instance may still keep a cache: in a `defaultdict`, in an attribute whose name begins with `_`, or as a value that
  the state cannot store, such as a compiled regular expression. If the determinism check reports the method that
  fills the cache, mark it `@raftplug.unchecked`.
- A container in the body of a `Replicated` class, such as `items = []`, is copied into each instance, unless its name
  is all uppercase. A mutable dataclass instance there is rejected: assign it in `__init__`.
- For any other class in the state, an instance gets its own copy of such a container only if the constructor also
  assigns that attribute. Other class attributes, such as lookup tables and caches, stay shared between instances.
- `cached_property` is rejected in most classes, because a read would fill the cache on only one replica.

### Nested Replicated objects

You can nest one `Replicated` object inside another. The inner object's methods then run as part of the outer object's
call, and only the outer class's `version` and `migrate` are used. A new group or a unit test rejects a class whose
inner objects cannot be stored, for example because they hold a `defaultdict` whose factory is a lambda.

### The determinism check

Besides the [common hazards](../replicated.md#time-ids-and-timers), the check rejects these:

| hazard | use instead |
|---|---|
| a `defaultdict` whose factory counts, such as `itertools.count().__next__` | as the factory, a method that increments an attribute. If the dict already has data, start the attribute above the dict's largest value, in [`migrate`](../migrations.md#convert-the-state). |
| a descriptor whose `__set__` keeps the value in the descriptor | `obj.__dict__[self.name] = value`, which is allowed in `__set__` |
| `object.__setattr__`, `dict.__setitem__`, writing to another object's `__dict__` | ordinary assignment |

`rrule`, croniter and Babel's `format_date` pass the check if the call gives a start, or a date and a locale.

Functions such as those of `heapq` bypass raftplug's change tracking. If the check misses such a change, the change is
neither compared between replicas nor rolled back when the call fails. A keyed object can also lose the change. So give
`@raftplug.unchecked` code that uses `heapq` a copy of a stored list, and assign the copy afterwards.

### Your own code and libraries

The determinism check looks for all hazards in your own code: the packages of the class and its base classes, and every
module that no other distribution has installed. In installed libraries it looks only for clocks, randomness and
`heapq`, and it skips the methods of their objects. If you install parts of your application as separate distributions,
list their packages in `own_packages`:

```python
class Shop(raftplug.Replicated):
    own_packages = ("pricing", "rules")
```

The check can reject harmless code in these modules:

| case | remedy |
|---|---|
| A vendored library counts as your own code, so its caches are hazards. | Install the library as a distribution, or call it only from a function with `@raftplug.unchecked`. |
| Methods are matched by name. So `self.items.get(key)` leads to the `get` of any class that your code uses, such as a settings class that reads the environment. | Mark that method `@raftplug.unchecked`, if no replicated method calls it. |
| A dataclass or an Enum has a `cached_property`. | Use `@property`. `@raftplug.unchecked` does not help. |

### Data of a class that is now rejected

A release may reject a class that an earlier release ran. Stop its nodes with SIGTERM before you correct it, because a
node that was killed needs the unchanged code to replay its log. So does a [restore from an archive](../archive.md).
With `RAFTPLUG_ACCEPT_REFUSED_CODE=1`, both run that code once more. A new group never does.

### Decimal rounding

Each call starts without context variables, so `Decimal` arithmetic follows `decimal.DefaultContext`. For different
rounding, use `decimal.localcontext()` inside the method. A class is refused if its code rounds by the context, and
the importing thread has set another `rounding` or a lower `prec`. Other differences cause a warning.

### Dates in unit tests

An instance reads the date only once, at its first call. Its logged clock does not follow a later `shift` or `move_to`
of time-machine, so move it with `raftplug.testing.advance`.

freezegun is unsupported, except that a class can store `logged.now()` under it. Its fake `datetime` objects are
rejected as arguments, and its frozen monotonic clock prevents a client's timeouts from expiring.

### Reloading a class in a notebook

You can redefine a class by running its cell again, with `importlib.reload`, or with IPython's `%autoreload`. Objects,
proxies and nodes that you create afterwards use the new code. Replace the ones that you created earlier. To replace a
node, call its `stop`, and start a new node on the same data directory.

If you redefine a dataclass or an Enum, also redefine the classes that use it.

Do not reload code in a member of a production cluster, because the running node would mix old and new code.
[Deploy the change](../deploying-code.md) instead.
