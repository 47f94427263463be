"""Prints generated XML documents, each with a path and what xml.etree finds there. See xml_comparison.rs."""

import json
import random
from xml.etree import ElementTree

rng = random.Random(1)
NAMES = ["a", "b", "é"]
PREFIXES = ["", "", "p:", "q:"]
TEXTS = ["x", "7", " ", "\t", "\n", "\r\n", "\r", "é", "\x85", "\xa0", "€", ">"]
TEXTS += ["&amp;", "&lt;", "&apos;", "&#32;", "&#13;", "&#x1F600;"]
MARKUP = ["<![CDATA[<a>&lt;\r\n]]>", "<!-- <a>1</a> -->", "<?pi <b/> ?>", "'", '"']
INVALID = ["&nbsp;", "&#0;", "&#1;", "&", "]]>", "<", "</a>", "\x01", "<a b=1/>", "<a b='<'/>", "<!-- -- -->"]
DOCTYPES = ["<!DOCTYPE a>", '<!DOCTYPE p:b SYSTEM "a.dtd">\n', "<!DOCTYPE a PUBLIC '-//A//B' 'http://[::1]/a.dtd' >"]
SUBSET = "<!DOCTYPE a [<!ATTLIST a b CDATA 'x'>]>"
DAMAGE = [b"", b"<", b">", b"/", b"&", b";", b"'", b'"', b" ", b":", b"=", b"!", b"?", b"-", b"a", b"\0", b"\xe9"]


def text(choices):
    return "".join(rng.choices(choices, k=rng.randrange(4)))


def element(depth):
    name = rng.choice(PREFIXES) + rng.choice(NAMES)
    tag = name + (' xmlns:p="urn:p" xmlns:q="urn:q" xmlns:a="urn:a"' if depth == 0 else "")
    if rng.random() < 0.2:
        tag += ' xmlns="urn:default"'
    for attribute in rng.sample(["a", "b", "p:a", "q:é"], rng.randrange(3)):
        quote = rng.choice("'\"")
        tag += rng.choice([" ", "\n"]) + attribute + rng.choice(["=", " = "]) + quote + text(TEXTS) + quote
    if rng.random() < 0.1:
        return f"<{tag}/>"
    children = [element(depth + 1) for _ in range(rng.randrange(3 - depth))]
    content = "".join(text(TEXTS + MARKUP) + child for child in children + [""])
    if rng.random() < 0.02:
        content += rng.choice(INVALID)
    return f"<{tag}>{content}</{name}{rng.choice(['', ' '])}>"


def document():
    doctype = rng.choice([*DOCTYPES, SUBSET]) if rng.random() < 0.2 else ""
    root = rng.choice(["", "\n", "<!-- c -->"]) + doctype + element(0) + rng.choice(["", "\r\n", "<?pi?>"])
    encoding = rng.choice([None, "utf-8-sig", "UTF-8", "ISO-8859-1"])
    if encoding in (None, "utf-8-sig"):
        return root.encode(encoding or "utf-8")
    return f'<?xml version="1.0" encoding="{encoding}"?>{root}'.encode(encoding, "xmlcharrefreplace")


def local(name):
    return name.rpartition("}")[2]


def select(root, steps, attribute):
    """Returns whether the path is readable, and its value."""
    nodes = [root]
    for step in steps:
        matches = [node for node in nodes if local(node.tag) == step]
        if len(matches) != 1:
            return not matches, None
        node = matches[0]
        nodes = list(node)
    if attribute:
        values = [value for name, value in node.items() if local(name) == attribute]
        return len(values) <= 1, values[0].strip(" \t\r\n") if values else None
    return not nodes, (node.text or "").strip(" \t\r\n")


def choose_steps(root):
    """Returns a path that usually exists."""
    if root is None or rng.random() < 0.2:
        return rng.choices(NAMES, k=rng.randint(1, 3))
    steps, node = [local(root.tag)], root
    while len(node) and rng.random() < 0.9:
        node = rng.choice(list(node))
        steps.append(local(node.tag))
    return [step if step in NAMES else "a" for step in steps]


for _ in range(20_000):
    body, is_damaged = document(), rng.random() < 0.4
    for _ in range(rng.randint(1, 2) if is_damaged else 0):
        at = rng.randrange(len(body))
        body = body[:at] + rng.choice(DAMAGE) + body[at + rng.randrange(2) :]
    try:
        root = ElementTree.fromstring(body)
    except (ElementTree.ParseError, LookupError, ValueError):
        root = None
    steps, attribute = choose_steps(root), rng.choice([None, None, None, *NAMES])
    is_readable, value = (False, None) if root is None else select(root, steps, attribute)
    # An internal subset is refused, and so is an attribute whose spaces a DTD could collapse.
    if SUBSET.encode() in body or (b"<!DOCTYPE" in body and attribute and "  " in (value or "")):
        is_readable = False
    path = "/" + "/".join(steps) + (f"/@{attribute}" if attribute else "")
    case = dict(document=body.hex(), path=path, is_damaged=is_damaged, is_parsed=root is not None)
    print(json.dumps(case | dict(is_readable=is_readable, value=value)))
