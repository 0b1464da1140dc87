### Look inside a backup

[`raftplug.open_backup`](#raftplugopen_backup) returns a local copy of a group's state:

```python
# If several groups ran Stock, add group="stock".
stock = raftplug.open_backup(Stock, "all.backup")
print(stock.items)

with raftplug.open_backup(raftplug.keyed(Cart), "all.backup") as carts:
    print(len(carts), "bob" in carts, carts["alice"].count("tea"))
    # Loads one object at a time. keys(prefix) lists only the keys.
    for key, cart in carts.items("al"):
        print(key, cart.items)
```

If you need only the data, and not the methods, [an export](../inspecting.md#export) is much faster.
