"""A campaign in real pods: a Kubernetes cluster of its own, the Helm chart, and a Job."""
