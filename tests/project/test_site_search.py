"""The site's search finds words that follow punctuation, and ranks the plugin guides like the other guides."""

import ast
import re

import pytest

from support.pages import DOCS, ROOT


@pytest.mark.parametrize(
    ("text", "word"),
    [("recovery (PITR)", "PITR"), ("kv.watch(key)", "watch"), ("GET /healthz", "healthz"), ("since 0.9.2", "0.9.2")],
)
def test_the_search_splits_words_at_punctuation(text, word):
    separator = re.search(r"separator: '(.*)'", (ROOT / "mkdocs.yml").read_text())[1].replace("''", "'")
    assert word in re.split(separator, text)


def test_no_plugin_guide_is_ranked_below_the_other_guides():
    # Read the constant from the source: importing the hooks needs MkDocs, which the tests do not install.
    source = re.search(r"(?m)^SECONDARY = (.*)", (DOCS / "site_hooks.py").read_text())[1]
    secondary = tuple(each.value for each in ast.parse(source, mode="eval").body.elts if isinstance(each, ast.Constant))
    assert "reference/" in secondary
    guides = [f"plugins/{page.name}" for page in (DOCS / "plugins").glob("*.md")]
    assert guides
    assert [guide for guide in guides if guide.startswith(secondary)] == []
