"""Reduce published CRDs to the fragments in this folder.

Usage: `python reduce.py SOURCE VERSION < crd.yaml > GROUP_KIND.json`.

Types, required fields, values and lengths are kept. Descriptions are removed; pod templates and
specs become "any object", because the models of Kubernetes check them. CEL rules
(`x-kubernetes-validations`) are removed as well, as nothing here can evaluate them.
"""

import json
import sys
from typing import Any

import yaml

#: Keywords that the tests check. Others (defaults, merge keys, CEL) do not make a body invalid.
KEPT = frozenset(
    {
        "type",
        "properties",
        "required",
        "items",
        "additionalProperties",
        "enum",
        "pattern",
        "format",
        "nullable",
        "minLength",
        "maxLength",
        "minimum",
        "maximum",
        "minItems",
        "maxItems",
        "x-kubernetes-int-or-string",
        "x-kubernetes-preserve-unknown-fields",
    }
)
#: A pod's spec, wherever it stands, is known by these fields.
POD_SPEC = frozenset({"containers", "nodeSelector", "tolerations"})
#: Fields that the adapter never touches, and whose schemas are long.
LONG = frozenset(
    {
        "podFailurePolicy",
        "volumeClaimTemplates",
        "podTemplateOverrides",
        "successPolicy",
        "elasticPolicy",
    }
)


def reduced(schema: Any) -> Any:
    """Return the schema with the keywords in `KEPT` only."""
    if not isinstance(schema, dict):
        return schema
    if schema.get("properties", {}).keys() >= POD_SPEC:
        return {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
    kept = {key: value for key, value in schema.items() if key in KEPT}
    if "properties" in kept:
        kept["properties"] = {
            name: {"type": inner.get("type"), "x-kubernetes-preserve-unknown-fields": True}
            if name in LONG
            else reduced(inner)
            for name, inner in kept["properties"].items()
        }
    for key in ("items", "additionalProperties"):
        if isinstance(kept.get(key), dict):
            kept[key] = reduced(kept[key])
    return kept


def main() -> None:
    source, version = sys.argv[1:]
    crd = yaml.safe_load(sys.stdin)
    spec = crd["spec"]
    served = {version["name"]: version for version in spec["versions"] if version["served"]}
    print(
        json.dumps(
            {
                "source": source,
                "version": version,
                "licence": "Apache-2.0",
                "group": spec["group"],
                "kind": spec["names"]["kind"],
                "plural": spec["names"]["plural"],
                "scope": spec["scope"],
                "versions": {
                    name: {
                        "storage": version["storage"],
                        "status": "status" in (version.get("subresources") or {}),
                        "schema": reduced(version["schema"]["openAPIV3Schema"]),
                    }
                    for name, version in served.items()
                },
            },
            indent=1,
            sort_keys=True,
        )
    )


if __name__ == "__main__":
    main()
