"""A power brake is a fault of the node's power supply, and heat is one of the GPU."""

import pytest

from drills.harness.core_cluster import Cluster, small_fleet


@pytest.mark.parametrize(
    ("reasons", "celsius", "is_power"),
    [
        (["power_brake"], 44, True),
        (["hw_slowdown", "power_brake"], 44, True),
        (["hw_slowdown", "power_brake", "hw_thermal"], 90, False),
    ],
)
def test_the_slowdown_that_comes_with_a_brake_is_not_heat(reasons, celsius, is_power):
    healthy = {"sm_mhz": 1900, "sm_mhz_max": 1980, "temp_c": 62, "util": 99, "throttle": []}
    slowed = healthy | {"sm_mhz": 510, "temp_c": celsius, "throttle": reasons}
    cluster = Cluster(small_fleet(nodes=2, spares=1, gpus=4), step_s=4.0)
    for _ in range(8):
        cluster.run(10.0)
        for gpu, data in enumerate([healthy, healthy, healthy, slowed]):
            cluster.signal("gpu_state", node="n1", gpu=gpu, source="nvml", data=data)
    (incident,) = cluster.council.open.values()
    expected = ("node", "investigate") if is_power else ("gpu", "replace_part")
    assert (incident.culprit, incident.repair) == expected
    assert ("by the power brake" in incident.explanation) == is_power
