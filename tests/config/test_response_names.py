"""`notify` and `page` are one response, wherever a site file names it."""

import pytest

from drills.harness.core_cluster import Cluster, small_fleet
from outrider.catalogue.codes import CatalogueSection, CodeBook
from outrider.config.site import read_config, site_policy


@pytest.mark.parametrize("name", ["notify", "page"])
def test_both_names_give_the_value_that_programs_read(tmp_path, name):
    tables = (
        'policy.faults."gpu.fallen_off_bus"',
        "catalogue.xid.48",
        'catalogue.message."hccl_resources_exhausted"',
    )
    path = tmp_path / "site.toml"
    path.write_text("".join(f'[{table}]\nresponse = "{name}"\n' for table in tables))
    config = read_config(path)
    codes = CodeBook(config.get(CatalogueSection))
    assert (
        codes.xid(48).response
        == codes.messages.named("hccl_resources_exhausted").response
        == "page"
    )
    cluster = Cluster(small_fleet(), site_policy(config))
    cluster.signal("xid", node="n1", gpu=0, value=79)
    cluster.run(3)
    assert [incident.response for incident in cluster.council.open.values()] == ["page"]
