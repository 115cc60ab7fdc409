apiVersion: v2
name: outrider
description: Confirms faults in GPU training clusters by quorum, and brings jobs back.
type: application
version: 0.5.0
appVersion: "0.5.0"
kubeVersion: ">=1.30.0-0"
keywords: [gpu, training, monitoring, pytorch]
