"""The name of a pod resolves only after the pod has started, and at first to its predecessor."""

import socket

from outrider.launcher import launch_plan


def test_waits_until_the_name_resolves(monkeypatch):
    asked = []

    def late(host, *_, **__):
        asked.append(host)
        if len(asked) < 3:
            raise socket.gaierror
        return []

    monkeypatch.setattr(socket, "getaddrinfo", late)
    monkeypatch.setattr(launch_plan.time, "sleep", lambda _: None)
    launch_plan.wait_for_name("llm-0.llm", 300, print)
    assert asked == ["llm-0.llm"] * 3


def test_a_pod_knows_its_name_without_dns(monkeypatch):
    monkeypatch.setattr(socket, "gethostname", lambda: "llm-0")
    assert [launch_plan.is_own_name(name) for name in ("llm-0.llm", "llm-1.llm")] == [True, False]
