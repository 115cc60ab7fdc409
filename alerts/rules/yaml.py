"""Write the YAML files of Prometheus, Alertmanager and Grafana."""

import math

import msgspec
lazy import yaml


def dump(value: object, header: str) -> str:
    """Return `value` (dictionaries, lists, strings, numbers) as YAML below a comment."""
    comment = "".join(f"# {line}\n" for line in header.splitlines())
    copy = msgspec.to_builtins(value)  # a part that occurs twice would get an anchor
    return comment + yaml.safe_dump(copy, sort_keys=False, width=math.inf)
