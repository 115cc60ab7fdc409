"""Which parts a witness finds on recorded BMCs, and with how many requests.

Each argument is a Redfish mockup: a folder with `redfish/v1/Chassis/index.json`.
"""

import argparse
import asyncio
from collections import Counter
from pathlib import Path

import msgspec

from detectors.witness.sources.bmc_parts import BmcParts
from outrider.base.system.clock import ManualClock


class Mockup:
    def __init__(self, folder):
        self.folder = folder
        self.requests = 0

    async def get(self, _node, path, kind):
        self.requests += 1
        if not (file := self.folder / path.strip("/") / "index.json").exists():
            raise ValueError(f"{path}: not recorded")
        return msgspec.json.decode(file.read_bytes(), type=kind)


async def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("mockups", nargs="+", type=Path)
    for folder in parser.parse_args().mockups:
        mockup = Mockup(folder)
        bmc = BmcParts(mockup, folder.name, ManualClock())
        await bmc.read()
        first = mockup.requests
        reading = await bmc.read()
        print(
            f"{folder.name}: {first} requests, then {mockup.requests - first};",
            dict(Counter(own.part for own in reading.parts)),
            f"failed: {[own.name for own in reading.parts if own.problem]}",
            reading.error,
        )


if __name__ == "__main__":
    asyncio.run(main())
