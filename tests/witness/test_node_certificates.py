"""With `tls_node_ca`, a stolen credential is worth nothing without the node's certificate."""

import asyncio
from pathlib import Path

import msgspec
from msgspec.structs import replace
from tls_files import authority, signed

from detectors.witness.api.client import Client
from detectors.witness.service import Witness
from drills.harness.settings import free_members, make_secrets, watch_settings
from outrider.cli.operators.doctor import request_orders
from outrider.config.security import SecuritySection
from outrider.config.site import read_config


async def test_a_credential_counts_only_with_the_certificate_of_its_node(tmp_path: Path) -> None:
    ca = authority(tmp_path, "ca")
    cert, key = signed(tmp_path, ca)
    shown = {
        "own": signed(tmp_path, ca, "n1", names="DNS:n1"),
        "of another node": signed(tmp_path, ca, "n2", names="DNS:n2"),
        "self-made": signed(tmp_path, authority(tmp_path, "other"), "forged", names="DNS:n1"),
        "none": ("", ""),
    }
    make_secrets(tmp_path, ["n1"])
    (member,) = free_members(1)
    member = msgspec.structs.replace(member, tls_cert=str(cert), tls_key=str(key), tls_ca=str(ca))
    tls = f'tls_node_ca = "{ca}"\n'
    settings = watch_settings(tmp_path, [member], own_credentials=True)
    (tmp_path / "site.toml").write_text(settings.replace("[ledger]", f"{tls}[ledger]"))
    config = read_config(tmp_path / "site.toml")
    token = config.get(SecuritySection).issue("n1").token
    witness = Witness(config, "w1")
    ready = asyncio.Event()
    async with asyncio.TaskGroup() as group:
        running = group.create_task(witness.run(ready.set))
        await ready.wait()
        for name, (cert, key) in shown.items():
            member = replace(witness.member, tls_node_cert=str(cert), tls_node_key=str(key))
            result = await asyncio.to_thread(request_orders, member, token, "n1")
            assert (result.state != "fail") == (name == "own"), (name, result.text)
        assert await asyncio.to_thread(Client(config).get, "/v1/status"), "people need none"
        running.cancel()
