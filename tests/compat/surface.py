#!/usr/bin/env python3
"""Compares the public surface of a build with that of a release, or records it.

    surface.py check|record FILE CSVCTL SOURCE LAB

The surface is a set of facts in sections. A build may add facts, but must keep each recorded one.
LAB is a new lab of that build, created with `--nodes 2 --all-paths --coordinator n2`.
"""

import json
import re
import shlex
import subprocess
import sys
import time
from functools import partial
from pathlib import Path

MODE, FILE, CSVCTL, SOURCE, LAB = sys.argv[1:]
SETTLE_S = 60
# Fields whose values programs branch on. Of the others only the type is kept.
KEYWORDS = {"state", "role", "mode", "fs", "control", "type", "failback", "move_kind", "priority", "changed"}
KEYWORDS |= {"name", "key", "unit", "online", "memory_mib", "cpus", "preferred", "status", "enabled"}
# Maps with keys that differ between runs.
OPAQUE = {"db dump": {"properties", "tokens", "checkpoints", "members"}}
# Facts that were changed on purpose. The changelog announces each.
RETIRED = {"csvctl volume create: --fs VALUE defaults to ext4", "csvctl lab up: --fs VALUE defaults to ext4"}
RETIRED |= {"PUT /v1/vms/{name}/cd needs administer"}
# This still holds for each LUN that XFS fits on, which the help now says in words.
RETIRED |= {"csvctl lab up: --fs VALUE defaults to xfs"}
# A subvolume has these only on a kernel without XFS quotas.
OF_THE_HOST = {"[].used_bytes: NoneType", "[].warning: str"}


def csvctl(*words):
    return subprocess.run(
        [CSVCTL, *words], stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=300, check=False
    )


def commands(path=()):
    """Each command, with its arguments, their defaults and their values."""
    text, name = csvctl("help", *path).stdout, " ".join(["csvctl", *path])
    yield name
    for sub in re.findall(r"^  ([a-z]\S*)", text.partition("Commands:\n")[2].partition("\n\n")[0], re.M):
        if sub != "help":
            yield from commands((*path, sub))
    usage = re.search(r"Usage: (.*)", text)[1]
    required = re.findall(r"--[\w-]+", usage) + re.findall("<", re.sub(r"--\S+ <.*?>", "", usage))
    yield f"{name}: requires {' '.join(required).replace('<', 'ARGUMENT') or 'nothing'}"
    entries = re.split(r"^(?=  [-<\[]|      --)", text, flags=re.M)[1:]
    for position, entry in enumerate(entries, 1):
        flag = re.match(r" *(?:(-\w), )?(--[\w-]+)( <)?", entry)
        if flag and path and flag[2] in ("--config", "--json", "--lab", "--on", "--help", "--version"):
            continue
        argument = f"{name}: " + (flag[2] + (" VALUE" if flag[3] else "") if flag else f"argument {position}")
        yield argument
        if flag and flag[1]:
            yield f"{argument} is {flag[1]}"
        values = re.findall(r"^ +- ([\w-]+)", entry, re.M)
        values += re.findall(r"[\w-]+", "".join(re.findall(r"\[possible\s+values:(.*?)\]", entry, re.S)))
        yield from (f"{argument} takes {value}" for value in values)
        yield from (f"{argument} defaults to {value}" for value in re.findall(r"\[default:\s+(\S+)\]", entry))


def schema_facts(path, schema, schemas, is_request):
    """Requests must not require more, and responses must not guarantee less."""
    if "$ref" in schema:
        name = schema["$ref"].rpartition("/")[2]
        # A recursive type is expanded once.
        schema, schemas = schemas[name], {**schemas, name: {}}
        if "properties" in schema:
            yield f"{path}: {name}"
            path = name
    for other in schema.get("oneOf", []):
        yield from schema_facts(path, other, schemas, is_request)
    types = schema.get("type", [])
    yield from (f"{path}: {kind}" for kind in ([types] if isinstance(types, str) else types))
    yield from (f"{path} = {value}" for value in schema.get("enum", []))
    required = sorted(schema.get("required", []))
    if is_request and "properties" in schema:
        yield f"{path} requires {' '.join(required) or 'nothing'}"
    elif not is_request:
        yield from (f"{path} always has {field}" for field in required)
    for field, inner in schema.get("properties", {}).items():
        yield from schema_facts(f"{path}.{field}", inner, schemas, is_request)
    if inner := schema.get("items") or schema.get("additionalProperties"):
        yield from schema_facts(f"{path}[]", inner, schemas, is_request)


def routes():
    api = json.loads(csvctl("--lab", LAB, "api", "GET", "/v1/openapi.json").stdout)
    schemas = api["components"]["schemas"]
    for name in ("Problem", "Notice"):
        yield from schema_facts(name, schemas[name], schemas, False)
    for path, methods in api["paths"].items():
        for method, operation in methods.items():
            route = f"{method.upper()} {path}"
            yield f"{route} needs {''.join(need['bearer'][0] for need in operation['security']) or 'no role'}"
            yield from (f"{route} takes {parameter['name']}" for parameter in operation["parameters"])
            for status, part in {"body": operation.get("requestBody", {}), **operation["responses"]}.items():
                for content in part.get("content", {}).values():
                    yield from schema_facts(f"{route} {status}", content["schema"], schemas, status == "body")


def metrics():
    page = csvctl("--lab", LAB, "api", "GET", "/metrics").stdout
    yield from re.findall(r"^# TYPE (.*)", page, re.M)
    for name, labels in re.findall(r"^(\w+)\{(.*)\}", page, re.M):
        yield from (f"{name} has label {label}" for label in re.findall(r'(\w+)="', labels))


def source(path):
    return (Path(SOURCE) / path).read_text()


def events():
    return re.findall(r"^ +(\w+ = \d+, \w+),", source("crates/cluster/src/db/events.rs"), re.M)


def configuration():
    fields = source("crates/types/src/config.rs").partition("pub struct LocalConfig {")[2].partition("\n}")[0]
    return re.findall(r"pub (\w+):", fields)


def c_interface():
    """Each line of the header. A member of a structure counts with its position."""
    text = re.sub(r"/\*.*?\*/|//[^\n]*", "", source("crates/resource/include/csv_resource.h"), flags=re.S)
    structure = r"struct (\w+) \{(.*?)\}"
    for name, members in re.findall(structure, text, re.S):
        for position, member in enumerate(members.split(";")[:-1]):
            yield f"{name} {position:02}: {' '.join(member.split())}"
    rest = re.sub(structure, r"struct \1", text, flags=re.S)
    yield from (" ".join(line.split()) for line in rest.splitlines() if line.strip())


def json_facts(value, opaque, path=""):
    field = path.rpartition(".")[2].removesuffix("[]")
    if isinstance(value, dict) and field not in opaque:
        for key, inner in value.items():
            yield from json_facts(inner, opaque, f"{path}.{key}")
    elif isinstance(value, list):
        yield f"{path or '.'}: list"
        for inner in value:
            yield from json_facts(inner, opaque, f"{path}[]")
    else:
        is_keyword = field in KEYWORDS and value != LAB and "@undo-" not in str(value)
        yield f"{path} = {json.dumps(value)}" if is_keyword else f"{path}: {type(value).__name__}"


def step(line):
    ended = csvctl("--lab", LAB, "--json", *shlex.split(line))
    print(f"{line}: {ended.returncode} {ended.stderr.strip()}")
    yield f"exit {ended.returncode}"
    if ended.stdout.startswith(("{", "[")):
        # An import prints lines of progress before its result.
        result = ended.stdout.splitlines()[-1] if line.startswith("disk import") else ended.stdout
        yield from json_facts(json.loads(result), OPAQUE.get(line, ()))
    elif MODE == "check" and ended.stdout:
        sys.exit(f"csvctl --json {line} printed plain text: {ended.stdout}")


def sections():
    """The title of each section, the function that collects its facts, and whether that may be repeated."""
    for collect in (commands, routes, events, configuration, c_interface):
        yield collect.__name__, collect, False
    lines = Path(__file__).with_name("scenario.txt").read_text().splitlines()
    for number, line in enumerate((line for line in lines if line and not line.startswith("#")), 1):
        command = line.removeprefix("? ")
        yield f"{number}. {command}", metrics if command == "METRICS" else partial(step, command), command != line


def record():
    with open(FILE, "w") as file:
        for title, collect, is_query in sections():
            print(f"== {title}", *sorted(set(collect())), sep="\n", file=file)
            # Lets a change settle, so that the next query records no state in between.
            time.sleep(0 if is_query else 0.5)


def unmet(title, expected, facts):
    """A request may require fewer fields than it did."""
    required = dict(fact.split(" requires ") for fact in facts if " requires " in fact)

    def is_relaxed(fact):
        name, _, fields = fact.partition(" requires ")
        return name in required and set(required[name].split()) <= {"nothing", *fields.split()}

    exempt = RETIRED | (OF_THE_HOST if "subvolume list" in title else set())
    return {fact for fact in expected - facts - exempt if not is_relaxed(fact)}


def check():
    parts = (part.splitlines() for part in re.split(r"^== ", Path(FILE).read_text(), flags=re.M)[1:])
    recorded, lost = {title: set(facts) for title, *facts in parts}, []
    for title, collect, is_query in sections():
        if not recorded:
            break
        expected, end = recorded.pop(title, set()), time.monotonic() + SETTLE_S
        while (missing := unmet(title, expected, set(collect()))) and is_query and not lost:
            if time.monotonic() >= end:
                break
            time.sleep(0.5)
        lost += [f"{title}: {fact}" for fact in sorted(missing)]
    lost += [f"{title}: not run" for title in recorded]
    if lost:
        sys.exit("\n".join([f"these facts of {FILE} were removed or changed:", *lost]))


{"check": check, "record": record}[MODE]()
