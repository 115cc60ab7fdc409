"""Print the software bill of materials (CycloneDX 1.6) of the Python environment that runs this.

It needs no package, so that it can run inside an image, and it knows the JavaScript libraries that
the console carries, which scanners do not recognize.
"""

import json
import re
from importlib.metadata import Distribution, distributions

#: The files in dashboards/console/static/vendor.
VENDORED = (("htm", "3.1.1", "Apache-2.0"), ("preact", "11.3.0", "MIT"), ("uplot", "1.6.32", "MIT"))


def component(registry: str, name: str, version: str, licence: str) -> dict[str, object]:
    """Return one entry; what is unknown is left out."""
    purl = f"pkg:{registry}/{name}@{version}"
    licences = [{"license": {"name": licence}}] if licence else []
    entry = {"name": name, "version": version, "purl": purl, "licenses": licences}
    return {"type": "library"} | {key: value for key, value in entry.items() if value}


def licence_of(package: Distribution) -> str:
    """Return a package's licence from the best of the three places that may name it."""
    fields = package.metadata
    classifiers = [text for text in fields.get_all("Classifier", []) if text.startswith("License")]
    return (
        fields.get("License-Expression")
        or ", ".join(classifier.rpartition(" :: ")[2] for classifier in classifiers)
        or fields.get("License", "").partition("\n")[0]
    )


def main() -> None:
    """Print the document."""
    found = {}
    for package in distributions():
        name = re.sub(r"[-_.]+", "-", package.name).lower()
        found[name] = component("pypi", name, package.version, licence_of(package))
    own = found.pop("outrider") | {"type": "application"}
    del own["purl"]  # it is not published
    parts = [*(found[name] for name in sorted(found)), *(component("npm", *js) for js in VENDORED)]
    head = {"bomFormat": "CycloneDX", "specVersion": "1.6", "version": 1}
    print(json.dumps(head | {"metadata": {"component": own}, "components": parts}, indent=2))


if __name__ == "__main__":
    main()
