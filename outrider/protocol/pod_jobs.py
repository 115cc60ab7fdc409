"""The job that a pod belongs to, as a witness reports it to the pod's agent."""

from typing import Final

import msgspec

#: `GET PATH?node=N&uid=A&uid=B` answers uid -> `PodJob`, for the pods that the witness may list.
PATH: Final = "/v1/pod-jobs"
#: Pods in one request.
PODS_MAX: Final = 64


class PodJob(msgspec.Struct, frozen=True, kw_only=True):
    """A pod's job. All fields are empty if that is not known.

    Attributes:
        name: the value of the pod's job label, or else the name of its owner.
        launch: the uid of its JobSet, or else of its controller.
        jobset: the name of its JobSet.
    """

    name: str = ""
    launch: str = ""
    namespace: str = ""
    jobset: str = ""
