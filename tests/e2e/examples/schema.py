"""Tests `weir config schema` with a real validator. Usage: schema.py WEIR"""

import json
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

import jsonschema_rs

WEIR = sys.argv[1]
ROOT = Path(__file__).resolve().parents[3]

# Each case adds its lines at one place of this file.
BASE = """
{top}
[[listener]]
name = "web"
address = "127.0.0.1:8080"
{listener}
[[site]]
group = "app"
{site}
[[group]]
name = "app"
backends = "127.0.0.1:9001"
{group}
"""

SHARD = '[[shard]]\nname = "s"\nkey = { host = true }\n'

# The short forms. weir and the schema must accept each.
VALID = [
    ("top", "workers = [0]"),
    ("top", 'admin.unix = false\noverload.reject_at = "none"'),
    ("top", '[site_defaults]\ndeny = "10.0.0.0/8"\n[[site_defaults.route]]\npath = "/a"\nreturn = {}'),
    ("top", '[[site]]\nhosts = "a.test"\nbackends = "127.0.0.1:9002"\ncertificate = false'),
    ("top", SHARD + 'modulo = ["app"]\ndefault = { group = "app" }\nmissing = "default"'),
    ("top", SHARD + 'ranges = [{ from = -5, to = 5, group = "app" }]\nmissing.group = "app"'),
    ("listener", "rate_limit = { requests = 1 }\nlimits.head_bytes = 8192"),
    ("listener", 'timeouts.idle = "1h30m"\nlimits.age_max = "never"'),
    ("site", "compression = true\ncors = false\nmirror = false\naccess_log = false"),
    ("site", 'response.replace_location = false\nresponse.when.status = [200, "3xx"]'),
    ("site", 'response.replace_location = { prefix = "/a", with = "/b" }\nrate_limit = []'),
    ("group", 'policy = "leastconn"\ncheck = false\nrequests_max = "auto"'),
    ("group", 'policy = "${POLICY}"\ntimeouts.connect = "${TIME}"\nresponse_buffering = "none"'),
    ("group", "check = { tls = true, expect = 204 }\nqueue.fair_by = false"),
]

# Typical errors. weir and the schema must reject each.
INVALID = [
    ("top", 'workers = "all"'),
    ("top", '[site_defaults]\nhosts = "a.test"'),
    ("top", '[access_log]\nformat = "json"'),
    ("top", '[admin]\ntoken = "0123456789abcdef"\ntoken_file = "token"'),
    ("top", '[[group]]\nbackends = "127.0.0.1:9002"'),
    ("top", '[shard]\nname = "s"'),
    ("top", SHARD),
    ("listener", "timeouts.idle = 75"),
    ("listener", 'limits.head_bytes = "16k"'),
    ("listener", "rate_limit = { burst = 5 }"),
    ("site", 'host = "a.test"'),
    ("site", 'backends = "127.0.0.1:9002"'),
    ("site", 'redirect = { scheme = "https" }'),
    ("site", "compression = { algorithms = ['br'] }"),
    ("site", '[[site.route]]\nheader = { name = "a" }'),
    ("group", 'policy = "fastest"'),
    ("group", "retries = 16"),
    ("group", 'retries = "2"'),
    ("group", "check = true"),
    ("group", 'check.interval = "5 seconds"'),
]


def weir(*arguments):
    variables = {"POLICY": "random", "TIME": "1s"}
    return subprocess.run([WEIR, *arguments], capture_output=True, text=True, env=variables)


def errors(validator, value):
    return [f"{error.instance_path}: {error.message}" for error in validator.iter_errors(value)]


def check_files(validator):
    """The examples of the project are valid, and so is the commented reference."""
    paths = sorted((ROOT / "config").rglob("*.toml"))
    assert len(paths) > 20, paths
    for path in paths:
        found = errors(validator, tomllib.loads(path.read_text()))
        assert not found, (path, found)


def check_keys(schema):
    """Each key has a description, and its own default and example are valid."""
    count = 0
    for name, table in [("", schema), *schema["definitions"].items()]:
        assert "allOf" not in table, f"Taplo would not complete the keys of {name}"
        for key, declared in table["properties"].items():
            shown = declared.get("anyOf", [declared])[0]
            assert shown["description"], (name, key)
            values = shown.get("examples", []) + ([shown["default"]] if "default" in shown else [])
            validator = jsonschema_rs.Draft7Validator(
                {**declared, "definitions": schema["definitions"]}
            )
            for value in values:
                found = errors(validator, value)
                assert not found, (name, key, found)
            count += len(values)
    assert count > 400, count


def check_case(validator, path, place, lines, is_valid):
    """weir and the schema agree about a file, and about its form with all defaults."""
    text = BASE.format(**{"top": "", "listener": "", "site": "", "group": "", place: lines})
    path.write_text(text)
    printed = weir("check", "--print", str(path))
    assert (printed.returncode == 0) == is_valid, (lines, printed.stderr)
    found = errors(validator, tomllib.loads(text))
    assert (not found) == is_valid, (lines, found)
    if is_valid:
        found = errors(validator, tomllib.loads(printed.stdout))
        assert not found, (lines, found)


def main():
    schema = json.loads(weir("config", "schema").stdout)
    jsonschema_rs.meta.validate(schema)
    validator = jsonschema_rs.Draft7Validator(schema)
    check_files(validator)
    check_keys(schema)
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "weir.toml"
        for place, lines in VALID:
            check_case(validator, path, place, lines, True)
        for place, lines in INVALID:
            check_case(validator, path, place, lines, False)


main()
