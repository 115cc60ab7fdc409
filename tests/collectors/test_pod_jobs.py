"""A rank in a pod belongs to the pod's owner, whatever its host is called."""

import pytest

from collectors.runtime.process_tree import ProcessInfo, identify_rank, with_pod_job
from detectors.witness.api.pod_jobs import job_of
from outrider.base.rank_environment import owner_of
from outrider.protocol.pod_jobs import PodJob

POD = {
    "KUBERNETES_SERVICE_HOST": "api",
    "JOB_COMPLETION_INDEX": "0",
    "HOSTNAME": "plain-torchrun-0",
    "RANK": "0",
    "TORCHELASTIC_RUN_ID": "run7",
}
OWNED = {"u": PodJob(name="llm", launch="uid-1", namespace="research")}
JOB = {"ownerReferences": [{"controller": True, "name": "set-workers-0", "uid": "uid-1"}]}
JOBSET = {"jobset.sigs.k8s.io/jobset-name": "set", "jobset.sigs.k8s.io/jobset-uid": "uid-2"}


@pytest.mark.parametrize(
    ("pods", "variables", "key"),
    [
        (OWNED, {}, "llm@uid-1.user-0"),
        (OWNED, {"OUTRIDER_JOB": "own"}, "own@uid-1.user-0"),
        ({"u": PodJob()}, {}, "run7@user-0"),
        ({"u": PodJob()}, {"JOBSET_NAME": "set"}, "set@user-0"),
        ({}, {}, None),
    ],
)
def test_a_rank_has_the_job_of_its_pod_once_that_is_known(pods, variables, key):
    process = ProcessInfo(10, 1, 5, "python", POD | variables, pod="u")
    rank = identify_rank(with_pod_job(process, pods))
    assert (rank and rank.job_key) == key


@pytest.mark.parametrize(
    ("metadata", "name", "launch"),
    [
        (JOB, "set-workers-0", "uid-1"),
        (JOB | {"labels": JOBSET}, "set", "uid-2"),
        (JOB | {"labels": JOBSET | {"outrider.dev/job": "llm"}}, "llm", "uid-2"),
        ({}, "", ""),
    ],
)
def test_a_pods_job_is_its_topmost_owner(metadata, name, launch):
    found = job_of(metadata | {"namespace": "research"}, "outrider.dev/job")
    jobset = "set" if "labels" in metadata else ""
    assert found == PodJob(name=name, launch=launch, namespace="research", jobset=jobset)
    process = with_pod_job(ProcessInfo(10, 1, 5, "python", POD, pod="u"), {"u": found})
    assert owner_of(process.environment).get("jobset", "") == jobset
