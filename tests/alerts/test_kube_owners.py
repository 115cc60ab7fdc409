"""Single pods are replaced only if the new ones may go to any node."""

from unittest.mock import Mock

import pytest

from alerts.schedulers.kube_owners import JOB, can_replace_pods


@pytest.mark.parametrize("annotations", [{}, {"kueue.x-k8s.io/podset-required-topology": "rack"}])
def test_a_pod_that_kueue_ties_to_a_rack_is_not_replaced_alone(annotations):
    job = Mock(group_kind=JOB, body={"spec": {"completionMode": "Indexed"}})
    pod = {"metadata": {"annotations": annotations}, "spec": {"nodeSelector": {"rack": "r1"}}}
    assert can_replace_pods([job], [pod]) == (not annotations)
