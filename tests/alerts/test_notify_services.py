"""Pages through the real apprise to stand-ins of services that refuse as their documents say."""

import msgspec
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from alerts.page_text import Page
from alerts.targets.notify import NotifySender
from outrider.config.alerts import AlertsConfig
from outrider.config.targets import NotifyTarget

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")  # apprise's own
LINK = "https://console.invalid/console/#/incident/i1"


def page(over=False):
    labels = {"cluster": "c", "incident": "i1"}
    body = "节点 ip-10-20-130-141.ec2.internal is silent. " * 80
    links = {"Incident": LINK}
    title = "A node is lost."
    return Page(title=title, severity="critical", body=body, labels=labels, links=links, over=over)


@pytest.fixture
async def service(monkeypatch):
    """Yield what was posted to each service, and the answers that they give."""
    from apprise.plugins import dingtalk, pagerduty, wecombot

    posted, answers = [], {}

    async def take(request):
        posted.append((request.path, await request.json()))
        return web.json_response(answers.get(request.path, {"errcode": 0}))

    application = web.Application()
    application.router.add_post("/{name}", take)
    async with TestServer(application) as server:
        url = str(server.make_url("/"))
        monkeypatch.setitem(pagerduty.PAGERDUTY_API_LOOKUP, "us", f"{url}pagerduty")
        monkeypatch.setattr(dingtalk.NotifyDingTalk, "notify_url", url + "dingtalk?t={token}")
        monkeypatch.setattr(wecombot.NotifyWeComBot, "notify_url", url + "wecom?key={key}")
        yield posted, answers


def sender(folder, *addresses):
    (path := folder / "urls").write_text("\n".join(addresses))
    path.chmod(0o600)
    return NotifySender(
        NotifyTarget(name="n", url_file=str(path), timeout_seconds=60.0), AlertsConfig(), None, "c"
    )


async def test_pagerduty_gets_one_alert_within_its_limit_that_the_end_resolves(service, tmp_path):
    posted, _ = service
    pager = sender(tmp_path, "pagerduty://routing@key")
    for over in (False, True):
        assert (await pager._notify(page(over), "row", set())).outcome == "accepted"
    (_, began), (_, ended) = posted
    summary = began["payload"]["summary"]
    assert len(summary.encode()) <= 1024 and summary.endswith(LINK)
    assert summary.startswith("A node is lost.") and summary.count("A node is lost.") == 1
    assert began["payload"]["custom_details"]["page"] == page().body
    assert (ended["event_action"], ended["dedup_key"]) == ("resolve", began["dedup_key"])


@pytest.mark.parametrize("refusing", ["/dingtalk", "/wecom"])
async def test_a_refusal_in_the_body_is_a_failure_and_only_that_address_is_tried_again(
    service, tmp_path, refusing
):
    posted, answers = service
    robots = sender(tmp_path, "dingtalk://secret1@token1", "wecombot://key1")
    answers[refusing] = {"errcode": 45009, "errmsg": "api freq out of limit"}
    attempt = await robots._notify(page(), "row", arrived := set())
    assert attempt.outcome == "retry" and "45009: api freq" in attempt.reason
    assert len(dict(posted)["/wecom"]["text"]["content"].encode()) <= 2048
    answers.clear()
    posted.clear()
    assert (await robots._notify(page(), "row", arrived)).outcome == "accepted"
    assert [path for path, _ in posted] == [refusing]


@pytest.mark.parametrize(
    ("settings", "link"),
    [
        ({}, ""),
        (
            {"console_url": "https://o/x/console/#/incident/{incident}"},
            "https://o/x/console/runbooks/{fault}",
        ),
        (
            {"console_url": "https://o/console/", "runbook_url": "https://w/{fault}"},
            "https://w/{fault}",
        ),
    ],
)
def test_a_page_links_only_to_a_runbook_that_exists(settings, link):
    assert msgspec.convert(settings, AlertsConfig).runbook_link == link
