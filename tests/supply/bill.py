"""Generates a CycloneDX 1.6 JSON bill of materials from the lock file.

The output is reproducible: it contains no timestamps or random values.

`python -m tests.supply` runs this, to list the packages that a node installs. A `Pin` here is one
package of configs/requirements.lock. Its `via` names the packages that require it, and its `marker`
is the condition, if any, under which it is installed.
"""

import json
import uuid
from collections.abc import Sequence
from typing import Any, Final

from tests.supply.lock import PROJECT, Pin

SPEC: Final = "1.6"
INDEX: Final = "https://pypi.org/simple"


def bill_of_materials(pins: Sequence[Pin], version: str) -> str:
    """Return the JSON document for these pins and this version of the project."""
    project = f"pkg:pypi/{PROJECT}@{version}"
    refs = {PROJECT: project} | {pin.name: _purl(pin) for pin in pins}
    depends_on: dict[str, list[str]] = {ref: [] for ref in refs.values()}
    for pin in pins:
        for source in pin.via:
            depends_on[refs[source]].append(refs[pin.name])
    document: dict[str, Any] = {
        "$schema": f"http://cyclonedx.org/schema/bom-{SPEC}.schema.json",
        "bomFormat": "CycloneDX",
        "specVersion": SPEC,
        "serialNumber": f"urn:uuid:{uuid.uuid5(uuid.NAMESPACE_URL, repr((project, pins)))}",
        "version": 1,
        "metadata": {
            "component": {
                "type": "application",
                "bom-ref": project,
                "name": PROJECT,
                "version": version,
                "purl": project,
                "licenses": [{"license": {"id": "Apache-2.0"}}],
            }
        },
        "components": [_component(pin) for pin in pins],
        "dependencies": [
            {"ref": ref, "dependsOn": sorted(others)} for ref, others in sorted(depends_on.items())
        ],
    }
    return json.dumps(document, indent=1, sort_keys=True) + "\n"


def _component(pin: Pin) -> dict[str, Any]:
    component: dict[str, Any] = {
        "type": "library",
        "bom-ref": _purl(pin),
        "name": pin.name,
        "version": pin.version,
        "purl": _purl(pin),
        "externalReferences": [
            {
                "type": "distribution",
                "url": f"{INDEX}/{pin.name}/",
                "comment": "one SHA-256 for each file that may be installed",
                "hashes": [{"alg": "SHA-256", "content": digest} for digest in pin.hashes],
            }
        ],
    }
    if pin.marker:
        component["scope"] = "optional"
        component["properties"] = [{"name": "python:marker", "value": pin.marker}]
    return component


def _purl(pin: Pin) -> str:
    """Return the package URL, by which CycloneDX identifies a component."""
    return f"pkg:pypi/{pin.name}@{pin.version}"
