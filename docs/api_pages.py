"""Writes the public API as Markdown.

The entries of all pages are collected first, so that each text can link to any of them.  mkdocstrings is not used,
because its pages have no content until the site is built, and these are also read in the repository.
"""

from __future__ import annotations

import re
import textwrap
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import cache
from itertools import groupby

import griffe
from public_api import (
    DOCS,
    PUBLIC,
    Field,
    exports,
    fields_of,
    find,
    homes,
    is_public,
    members_of,
    public_bases,
    public_members,
)

CODE_WIDTH = 76  # What a code box of the site holds on a laptop.
USUAL_TWIN = re.compile(
    r"(The asyncio (form|version) of `\w+`|(As )?`\w+`,? for asyncio"
    r"|(As |Like )?`\w+`(, but returns? a future( for the result)?|; the future gets the \w+))\."
)
"""A description that says no more than the conventions for asyncio."""
CONVENTIONS = "The [conventions](index.md#conventions) explain the asyncio variants and the common arguments."
SPLIT_PAGES = ("api", "packages")
"""The pages whose entries are distributed over the topic pages."""
LISTS = {"parameters": "Parameters", "raises": "Raises"}


@dataclass
class Entry:
    """A section of a page: a class, a function, a constant, or a member of the class `owner`."""

    title: str
    definition: griffe.Object
    owner: griffe.Class | None = None
    signatures: list[str] = field(default_factory=list)
    same_as: str = ""
    """The member for which this one is an alias."""
    shared: dict[griffe.Class, list[str]] = field(default_factory=lambda: defaultdict(list))
    """The members that are described under another class."""
    module: str = ""
    page: str = ""
    position: int = 0
    """On the page of a topic: the place of this entry, or of its class or module, in the topic's contents."""
    anchor: str = ""


def paragraph(text: str) -> str:
    return textwrap.fill(" ".join(text.split()), 120, break_on_hyphens=False, break_long_words=False)


def names_of(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def text_of(definition: griffe.Object) -> str:
    return definition.docstring.value if definition.docstring else ""


# -------------------------------------------------------------- signatures


def documentation_of(entry: Entry) -> str:
    """The docstring.  A class also gets the parameters that a private base explains, since that is on no page."""
    text = text_of(entry.definition)
    if not (entry.definition.is_class and entry.signatures) or "Args:" in text:
        return text
    owner = members_of(entry.definition)["__init__"].parent
    inherited = re.search(r"(?m)^Args:\n(    .*\n?)+", text_of(owner))
    return f"{text}\n\n{inherited[0]}" if inherited else text


def parameters_of(definition: griffe.Object) -> list[griffe.Parameter]:
    function = members_of(definition).get("__init__") if definition.is_class else definition
    parameters = list(getattr(function, "parameters", ()))
    is_bound = parameters and function.parent.is_class and "staticmethod" not in function.labels
    return parameters[1:] if is_bound else parameters


def arguments_of(definition: griffe.Object) -> list[str]:
    kinds = defaultdict(list)
    for each in parameters_of(definition):
        stars = {"var_positional": "*", "var_keyword": "**"}.get(each.kind.name, "")
        annotation = f": {each.annotation}" if each.annotation else ""
        default = f" = {each.default}" if each.default and not stars else ""
        kinds[each.kind.name].append(stars + each.name + annotation + default)
    if kinds["positional_only"]:
        kinds["positional_only"].append("/")
    if kinds["keyword_only"] and not kinds["var_positional"]:
        kinds["var_positional"].append("*")
    return [each for kind in griffe.ParameterKind for each in kinds[kind.name]]


def signature(name: str, definition: griffe.Object, *, is_twin: bool = False) -> str:
    if definition.is_attribute:
        return f"{name}: {definition.annotation}" if str(definition.annotation) not in ("None", "Final") else ""
    arguments = ["..."] if is_twin else arguments_of(definition)
    start = f"async {name}(" if "async" in definition.labels else f"{name}("
    end = f") -> {definition.returns}" if definition.is_function and definition.returns else ")"
    text = start + ", ".join(arguments) + end
    if len(text) > CODE_WIDTH:
        text = "\n".join([start, *(f"    {each}," for each in arguments), end])
    return "".join(f"@{each}\n" for each in definition.labels & {"classmethod", "staticmethod"}) + text


# -------------------------------------------------------------- entries


def member_entries(parent: Entry, owners: dict[str, griffe.Class]) -> Iterable[Entry]:
    """Yield the members that a class adds to its public bases.  `owners` has the class that documents each member."""
    cls = parent.definition
    members = public_members(cls)
    inherited = {name: each for base in public_bases(cls) for name, each in members_of(base).items()}
    found = {}
    for name, each in sorted(members.items(), key=lambda item: item[0].endswith("_async")):
        text = text_of(each)
        if each is inherited.get(name) or (not text and (name in inherited or cls.package.name == "raftplug")):
            continue
        if cls.name == "Settings" and each.is_attribute and "property" not in each.labels:
            continue  # They have their own page.
        original = next(other for other in members if members[other].path == each.path)
        blocking = found.get(name.removesuffix("_async"))
        is_twin = blocking is not None and arguments_of(each) == arguments_of(blocking.definition)
        call = signature(name, each, is_twin=is_twin)
        if is_twin and (text == text_of(blocking.definition) or USUAL_TWIN.fullmatch(text)):
            blocking.signatures.append(call)
        elif owners.setdefault(each.path, cls) is not cls and original not in inherited:
            parent.shared[owners[each.path]].append(name)
        elif original != name:
            found[name] = Entry(f"{cls.name}.{name}", each, cls, same_as=original)
        else:
            found[name] = Entry(f"{cls.name}.{name}", each, cls, [call])
    return [found[name] for name in members if name in found]


def module_entries(public: str, owners: dict[str, griffe.Class]) -> Iterator[Entry]:
    """Describe a module's `__all__`, base classes first.  A name that two modules export is described once."""
    own = {name: each for name, each in exports(public).items() if homes().get(each) == public and not each.is_module}
    bases = {base for each in own.values() for base in public_bases(each)}
    for name, each in sorted(own.items(), key=lambda item: (item[0].startswith("Async"), item[1] not in bases)):
        entry = Entry(name if public == "raftplug.errors" else f"{public}.{name}", each)
        if not each.is_class:
            is_hook = name.startswith("raftplug_") and public.startswith("raftplug_")
            if not is_hook and (each.is_function or each.docstring):
                entry.signatures.append(signature(name, each))
                yield entry
        elif name.startswith("Async") or public == "raftplug.errors":
            if not USUAL_TWIN.fullmatch(text_of(each)):
                yield entry
        else:
            init = members_of(each).get("__init__")
            is_written = init is not None and init.lineno  # That of a dataclass has no line.
            if is_written and all(init is not members_of(base).get("__init__") for base in public_bases(each)):
                entry.signatures.append(signature(name, each))
            yield entry
            if public not in PUBLIC["without_members"]:
                yield from member_entries(entry, owners)


def topic_of(name: str, public: str) -> tuple[str, int]:
    """Return the topic that lists a name, or else its module `public`, and the position in that topic."""
    for wanted in (name, public):
        for page, topic in PUBLIC["topics"].items():
            if wanted in topic["contents"]:
                return page, topic["contents"].index(wanted)
    raise LookupError(f"add {name} to a topic in docs/public.toml")


@cache
def entries() -> dict[str, list[Entry]]:
    """The entries of each public module, with their pages and anchors."""
    found = {}
    for page, modules in PUBLIC["pages"].items():
        owners = {}
        for public in modules:
            found[public] = list(module_entries(public, owners))
            place = (page, 0)
            for entry in found[public]:
                if page in SPLIT_PAGES and entry.owner is None:  # Members follow their class.
                    place = topic_of(entry.title, public)
                entry.module = public
                entry.page, entry.position = place
    seen = Counter()
    for entry in in_order(found):
        slug = entry.title.replace(".", "").lower()
        number = seen[entry.page, slug]
        entry.anchor = f"{slug}-{number}" if number else slug  # As for `Watch` and `watch`.
        seen[entry.page, slug] += 1
    return found


def in_order(by_module: dict[str, list[Entry]]) -> list[Entry]:
    return sorted((entry for module in by_module.values() for entry in module), key=lambda entry: entry.position)


# -------------------------------------------------------------- links


@cache
def targets() -> dict[tuple[griffe.Class | None, griffe.Object], Entry]:
    return {(each.owner, each.definition): each for module in entries().values() for each in module}


def member_target(cls: griffe.Object | None, name: str) -> Entry | None:
    if cls is None or not cls.is_class:
        return None
    own = targets().get((cls, members_of(cls).get(name)))
    return own or next(filter(None, (member_target(base, name) for base in public_bases(cls))), None)


def target(name: str, entry: Entry) -> Entry | None:
    """Return the entry that a name refers to in another entry's text."""
    scope = entry.definition
    cls = entry.owner or scope
    if any(each.name == name for each in parameters_of(scope)):
        return None
    if member := member_target(cls, name):
        return member
    prefixes = ["", f"{scope.module.path}."]
    if name[0].isupper():  # A word in lower case is too often something else.
        prefixes += [f"{package}{end}" for package in (scope.package.name, "raftplug") for end in (".", ".errors.")]
    for path in (prefix + name for prefix in prefixes):
        parent, _, last = path.rpartition(".")
        if parent and (found := targets().get((None, find(path))) or member_target(find(parent), last)):
            return found
    return None


def link(code: str, to: Entry | None, page: str) -> str:
    if to is None:
        return f"`{code}`"
    return f"[`{code}`]({'' if to.page == page else f'{to.page}.md'}#{to.anchor})"


def page_link(page: str) -> str:
    """Return a link to a page of the manual, given its path below docs/."""
    title = (DOCS / page).read_text().partition("\n")[0].removeprefix("# ")
    return f"[{title}](../{page})"


def type_of(annotation: griffe.Expr | str, entry: Entry) -> str:
    """A type, linked to the first public name in it."""
    found = (target(name, entry) for name in re.findall(r"(?<![\w.])[A-Z]\w+", str(annotation)))
    return link(str(annotation), next(filter(None, found), None), entry.page)


def linked(text: str, entry: Entry) -> str:
    """Prose with links for names, errors and pages, and with escapes for what Markdown would swallow."""

    def replace(match: re.Match[str]) -> str:
        if match["markup"]:
            return "&lt;" if match[0] == "<" else f"\\{match[0]}"
        if match["page"]:
            return page_link(match["page"])
        name = match[0].strip("`")
        found = target(name, entry) if re.fullmatch(r"\w+(\.\w+)*", name) else None
        if found is None or found is entry or (match["word"] and found.definition.module.name != "errors"):
            return match[0]
        return link(name, found, entry.page)

    pattern = r"`+[^`]+`+|docs/(?P<page>[\w/-]+\.md)|(?P<word>\b[A-Z]\w+)|(?P<markup><(?=\S)|(?<!\*)\*(?!\*)|\b_(?=_))"
    return re.sub(pattern, replace, text)


# -------------------------------------------------------------- docstrings


def item(text: str) -> str:
    return "- " + paragraph(text).replace("\n", "\n  ")


def prose(text: str, entry: Entry) -> Iterator[str]:
    """Paragraphs, lists, and indented examples."""
    summary, _, rest = text.partition("\n\n")
    if summary.endswith("::") and not rest.startswith(" "):  # An example that is the whole body loses its indentation.
        text = f"{summary}\n\n{textwrap.indent(rest, '    ')}"
    text = re.sub(r"(?m)^::\n\n|(?<=:):$", "", text)
    for block in re.findall(r"(?m)^    .*(?:\n+    .*)*|^.+(?:\n.+)*", text):
        if block.startswith("    "):
            yield f"```python\n{textwrap.dedent(block)}\n```"
            continue
        first, *items = re.split(r"(?m)^[-*] ", block)
        if first:
            yield paragraph(linked(first, entry))
        if items:
            yield "\n".join(item(linked(each, entry)) for each in items)


def listed(kind: str, element: griffe.DocstringElement, entry: Entry) -> str:
    """Return the list item for a parameter or an exception."""
    text = linked(element.description, entry)
    if kind == "raises":
        names = re.findall(r"[\w.]+", str(element.annotation))
        return item(f"{', '.join(link(name, target(name, entry), entry.page) for name in names)}: {text}")
    annotation = next((each.annotation for each in parameters_of(entry.definition) if each.name == element.name), None)
    typed = f" ({type_of(annotation, entry)})" if annotation else ""
    return item(f"{names_of(element.name.split(','))}{typed}: {text}")


def undescribed_fields(entry: Entry, described: set[str]) -> dict[str, Field]:
    """Return the public fields of a class that are not in `described`, have no section, and are not inherited as is."""
    cls = entry.definition
    if not cls.is_class or cls.name.startswith("Async") or entry.module in PUBLIC["without_members"]:
        return {}
    if cls.name == "Settings":
        return {}  # The settings have their own page.
    inherited = {each for base in public_bases(cls) for each in fields_of(base).items()}
    shown = described | {name for names in entry.shared.values() for name in names}
    return {
        name: each
        for name, each in fields_of(cls).items()
        if is_public(cls, name) and name not in shown and (name, each) not in inherited
        if (cls, members_of(cls).get(name)) not in targets()
    }


def attributes(elements: list[griffe.DocstringElement], entry: Entry) -> Iterator[str]:
    """List the fields of a class with their types: first those that its docstring describes, then all others."""
    cls = entry.definition
    is_enum = any(str(base).endswith(("Enum", "Flag")) for base in getattr(cls, "bases", ()))

    def typed(name: str, stated: object = None) -> str:
        annotation = stated or fields_of(cls).get(name, Field("")).type
        if not annotation:
            raise ValueError(
                f"cannot infer the type of {entry.title}.{name}: annotate it, write `{name} (TYPE): …` under "
                "Attributes in the class's docstring, or declare it private in docs/public.toml"
            )
        return f"`{name}`" if is_enum else f"`{name}` ({type_of(annotation, entry)})"

    items, described = [], set()
    for each in elements:
        names = each.name.split(",")
        described.update(names)
        items.append(f"{', '.join(typed(name, each.annotation) for name in names)}: {linked(each.description, entry)}")
    for name, each in undescribed_fields(entry, described).items():
        member = members_of(cls).get(name)  # An error's documented attributes have no sections.
        if member is not None and member.parent is cls and text_of(member):
            items.append(f"{typed(name)}: {linked(text_of(member), entry)}")
        else:
            items.append(typed(name) + (f" = `{each.constant}`" if each.constant else ""))
    if items:
        yield f"**{'Members' if is_enum else 'Attributes'}:**"
        yield "\n".join(map(item, items))


def sections_of(text: str) -> list[griffe.DocstringSection]:
    """Parse a docstring.  Forms that Google's style lacks are adapted first, or griffe would drop words."""
    text = re.sub(r"(?m)^    \w+(, \w+)+:", lambda names: names[0].replace(", ", ","), text)
    text = re.sub(r"(?m)^Raises:\n(?=    As )", "Raises likewise:\n", text)
    text = re.sub(r"(?m)^Returns:\s+", "Returns:\n    (): ", text)  # What precedes a colon would count as the type.
    return griffe.parse_google(
        griffe.Docstring(text), warnings=False, returns_multiple_items=False, returns_named_value=False
    )


def description(entry: Entry) -> Iterator[str]:
    """Render an entry's docstring.  For a class, end with the list of its fields."""
    cls = entry.definition
    is_record = cls.is_class and ("dataclass" in cls.labels or "NamedTuple" in map(str, cls.bases))
    fields = []
    for section in sections_of(documentation_of(entry)):
        kind = section.kind.value
        if kind == "text":
            yield from prose(section.value, entry)
        elif kind == "attributes" or (kind == "parameters" and is_record):  # A record's parameters are its fields.
            fields += section.value
        elif kind in LISTS:
            yield f"**{LISTS[kind]}:**"
            yield "\n".join(listed(kind, each, entry) for each in section.value)
        elif kind == "returns":
            yield paragraph(f"**Returns:** {linked(section.value[0].description, entry)}")
        elif kind == "admonition":
            yield paragraph(f"**{section.title.removesuffix(' likewise')}:** {linked(section.value.contents, entry)}")
        else:
            raise ValueError(f"the docstring of {entry.title} has a section that the reference cannot show: {kind}")
    yield from attributes(fields, entry)


def whole_description(entry: Entry) -> list[str]:
    """Like `description`, but raise `ValueError` if griffe has skipped a malformed line."""
    blocks = list(description(entry))
    source = re.sub(r"Args:|docs/", "", documentation_of(entry))
    if lost := Counter(re.findall(r"[^\W_]+", source)) - Counter(re.findall(r"[^\W_]+", " ".join(blocks))):
        raise ValueError(f"the docstring of {entry.title} is not in Google's style, and would lose {names_of(lost)}")
    return blocks


# -------------------------------------------------------------- pages


def section(entry: Entry) -> Iterator[str]:
    definition = entry.definition
    if "-" in entry.anchor:  # MkDocs and GitHub number equal headings differently.
        yield f'<a id="{entry.anchor}"></a>'
    yield f"{'###' if entry.owner is None else '####'} {entry.title}"
    if entry.same_as:
        yield linked(f"An alias of `{entry.same_as}`.", entry)
        return
    if any(entry.signatures):
        yield "\n".join(["```python", *entry.signatures, "```"])
    if bases := [link(base.name, targets().get((None, base)), entry.page) for base in public_bases(definition)]:
        yield f"Subclass of {', '.join(bases)}."
    yield from whole_description(entry)
    if entry.title == "raftplug.Settings":
        yield "Each setting is a keyword argument and a read-only attribute. [Settings](settings.md) describes them."
    if definition.is_function and "Returns:" not in text_of(definition):
        returned = type_of(definition.returns, entry)
        if returned.startswith("["):  # Without a link, it would only repeat the signature.
            yield f"**Returns:** {returned}"
    for owner, names in entry.shared.items():
        members = ", ".join(link(name, member_target(owner, name), entry.page) for name in names)
        yield paragraph(f"Also has these members of {link(owner.name, targets()[None, owner], entry.page)}: {members}.")


def listing(page: str) -> Iterator[str]:
    """The modules of a page."""
    yield CONVENTIONS
    for public, summary in PUBLIC["pages"][page].items():
        own = [entry for entry in entries()[public] if entry.page == page]
        described = {entry.definition for entry in own}
        others = [
            link(name, targets().get((None, each)), page)
            for name, each in exports(public).items()
            if each not in described
        ]
        yield f"## {public}"
        yield paragraph(summary)
        if others:
            yield paragraph(f"This module {'also ' * bool(described)}exports {', '.join(others)}.")
        for entry in own:
            yield from section(entry)


def topic_page(page: str) -> Iterator[str]:
    topic = PUBLIC["topics"][page]
    yield f"# {topic['title']}"
    yield paragraph(f"{topic['summary']} {CONVENTIONS}")
    own = [entry for entry in in_order(entries()) if entry.page == page]
    for public, described in groupby(own, lambda entry: entry.module):
        yield f"## {public}"
        for entry in described:
            yield from section(entry)
