"""Draw 100 identifiers and 100 comments at random from the tracked Rust files.

Usage, from the repository root: draw.py SEED
Prints kind, path:line and text, separated by tabs. Parsing is approximate: a `let` counts only
if it binds a single name.
"""
import random
import re
import subprocess
import sys

LITERAL = re.compile(r'''//[^\n]*|\bb?r(#*)".*?"\1|"(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])\'''', re.S)
ITEM = re.compile(r"\b(?:fn|struct|enum|union|type|trait|mod)\s+(\w+)"
                  r"|(?<!['*])\b(?:const|static)\s+(?:mut\s+)?(\w+)\s*:"
                  r"|\blet\s+(?:mut\s+)?([a-z_]\w*)\s*(?:[=;]|:(?!:))")
BODY = re.compile(r"\b(?:struct|enum)\s+\w+[^;{(]*\{")
MEMBER = re.compile(r"[{,]\s*(?:#\[[^\]]*\]\s*)*(?:pub(?:\([^)]*\))?\s+)?(\w+)")
COMMENT = re.compile(r"(?:^[ \t]*//.*\n)+", re.M)


def declarations(source):
    """Yield the offset and name of each declaration."""
    code = LITERAL.sub(lambda match: " " * len(match[0]), source)
    for match in ITEM.finditer(code):
        yield match.start(match.lastindex), match[match.lastindex]
    for body in BODY.finditer(code):
        brackets = []
        for offset in range(body.end() - 1, len(code)):
            if code[offset] in "{([" or re.match(r"\w<", code[offset - 1:offset + 1]):
                brackets.append(code[offset])
            elif code[offset] in "})]" or code[offset] == ">" and brackets[-1] == "<" and code[offset - 1] != "-":
                brackets.pop()
            if not brackets:
                break
            if brackets[-1] == "{" and (member := MEMBER.match(code, offset)):
                yield member.start(1), member[1]


found = {"identifier": [], "comment": []}
for path in subprocess.check_output(["git", "ls-files", "*.rs"], text=True).splitlines():
    with open(path, encoding="utf-8") as file:
        source = file.read()
    comments = [(match.start(), " ".join(match[0].split())) for match in COMMENT.finditer(source)]
    for kind, items in ("identifier", declarations(source)), ("comment", comments):
        found[kind] += [(path, source.count("\n", 0, at) + 1, text) for at, text in items if text != "_"]
rng = random.Random(int(sys.argv[1]))
for kind, items in found.items():
    for path, line, text in sorted(rng.sample(items, 100)):
        print(kind, f"{path}:{line}", text, sep="\t")
