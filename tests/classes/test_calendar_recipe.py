"""The manual's recipe for the last day of each month closes every month once, at the same local time."""

import re
from datetime import UTC, datetime
from pathlib import Path

import raftplug
from raftplug import testing


def test_recipe_closes_each_month_at_18_in_berlin():
    blocks = re.findall(r"(?ms)^```python\n(.*?)^```", (Path(__file__).parents[2] / "docs/recipes.md").read_text())
    recipe = {"__name__": __name__}
    exec(next(each for each in blocks if "def months_end" in each), recipe)  # noqa: S102
    ends = [datetime(2028, 1, 31, 17, tzinfo=UTC)]
    for _ in range(3):
        ends.append(recipe["months_end"](ends[-1]))
    assert [f"{end.astimezone(UTC):%m-%d %H}" for end in ends] == ["01-31 17", "02-29 17", "03-31 16", "04-30 16"]
    accounts = testing.objects(recipe["Account"])
    accounts["a"].open()
    testing.advance(accounts, 366 * 86_400)
    assert len({message.body[-2:] for message in raftplug.outbox(accounts).receive_batch()}) == 12
