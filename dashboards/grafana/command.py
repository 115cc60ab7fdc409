"""`outrider generate dashboards`: write dashboards and alert rules, or send them to Grafana.

Changes made by users in Grafana are not replaced. A dashboard was last saved by Outrider if the
message of its newest version states that. Grafana keeps no versions of rules, so each rule has an
annotation with a hash of what was sent. A rule that does not match its hash, or has none, was
changed or created by a user; its group is then left as it is.

Sending needs grafana-client (extra `grafana`) in a separate environment: it installs a modified
urllib3 that would replace the one used by the agent's requests.
"""

import hashlib
import json
from collections.abc import Iterable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final, Literal
from urllib.parse import urlsplit

import click

from outrider import __version__
from outrider.base.command_line.options import config_option
from outrider.base.errors import InputError, OutriderError
from outrider.base.json_types import JsonObject
from outrider.base.user_text import read_text

#: Beginning of the version messages of dashboards that Outrider saved.
MESSAGE: Final = "outrider dashboards"
FOLDER_UID: Final = "outrider"
FOLDER_TITLE: Final = "Outrider"
#: Annotation of a rule with the hash of what was sent.
HASH_ANNOTATION: Final = "outrider_sent"
#: Time-out of one request, seconds.
TIMEOUT_SECONDS: Final = 15.0
#: Answers for an object that does not exist; Grafana 13 returns 403 to all but administrators.
_NOT_FOUND: Final = (403, 404)
#: Answers for a folder that another client created in the meantime.
_EXISTS: Final = (409, 412)
#: Answers for a new rule whose uid another group has.
_RULE_EXISTS: Final = (400, 409)
#: Fields of a dashboard that Grafana sets itself.
_SET_BY_GRAFANA: Final = ("id", "version")
#: `status` of an answer 412 -> what to do about it.
_CONFLICTS: Final = {
    "version-mismatch": "saved by another user meanwhile; run it again, or use --overwrite",
    "name-exists": "another dashboard in the folder has the same name; rename that one",
    "plugin-dashboard": "the dashboard belongs to a Grafana plugin",
}
#: Fields of rules, queries and models that Grafana returns as they were sent.
_RULE_FIELDS: Final = (
    "title",
    "condition",
    "for",
    "noDataState",
    "execErrState",
    "labels",
    "isPaused",
)
_QUERY_FIELDS: Final = ("refId", "datasourceUid", "relativeTimeRange")
_MODEL_FIELDS: Final = ("expr", "instant", "range", "type", "expression", "conditions")
Outcome = Literal["made", "changed", "as it was", "conflict"]


@click.command()
@click.argument("directory", required=False)
@config_option
@click.option(
    "--push", "url", metavar="URL", help="Send dashboards and alert rules to this Grafana."
)
@click.option(
    "--token-file",
    metavar="FILE",
    help="File with the token of a Grafana service account (role Editor).",
)
@click.option(
    "--overwrite",
    is_flag=True,
    help="With --push: also overwrite dashboards and rules that were changed in Grafana.",
)
@click.option(
    "--alert-rules/--no-alert-rules",
    default=True,
    help="With --push: also send the alert rules.",
    show_default=True,
)
@click.option("--dry-run", is_flag=True, help="With --push: print what would be sent.")
@click.option(
    "--store",
    default="prometheus",
    show_default=True,
    help="Uid of the data source for the alert rules.",
)
@click.option(
    "--grafana-path", metavar="DIR", help="Folder of the dashboards on Grafana's machine."
)
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def dashboards(
    directory: str | None,
    config: Path | None,
    url: str | None,
    token_file: str | None,
    overwrite: bool,
    alert_rules: bool,
    dry_run: bool,
    store: str,
    grafana_path: str | None,
    as_json: bool,
) -> int:
    """Write Grafana dashboards, provisioning files and alert rules to DIRECTORY, or --push them.

    The alert rules are for sites without Alertmanager; otherwise use --no-alert-rules. Exits 1 if
    a dashboard or rule was changed in Grafana and therefore not replaced.
    """
    from dashboards.grafana.shipped import GRAFANA_PATH, site_dashboards, write_site_files
    from outrider.config.alerts import AlertsConfig
    from outrider.config.site import SiteSection, read_config

    if directory is None and url is None:
        raise InputError("give a DIRECTORY to write to, or --push URL")
    if url is not None:  # report bad input before anything is written
        token = _token(token_file)
        check_url(url)
    read = read_config(config)
    settings = read.get(AlertsConfig)
    name = read.get(SiteSection).name
    if directory is not None:
        path = grafana_path or GRAFANA_PATH
        written = write_site_files(directory, name, settings, store=store, path=path)
        click.echo(json.dumps({"written": written}) if as_json else "\n".join(written))
    if url is None:
        return 0
    from dashboards.grafana.alert_rules import api_groups

    rules = api_groups(name, settings, store, FOLDER_UID) if alert_rules else []
    boards = site_dashboards(settings).values()
    needed = store if alert_rules else None
    results = push(url, token, boards, rules, store=needed, overwrite=overwrite, dry_run=dry_run)
    for result in results:
        if as_json:
            fields = {"uid": result.uid, "outcome": result.outcome, "detail": result.detail}
            click.echo(json.dumps(fields))
        else:
            detail = f" ({result.detail})" if result.detail else ""
            click.echo(f"{'dry run: ' if dry_run else ''}{result.uid}: {result.outcome}{detail}")
    return int(any(result.outcome == "conflict" for result in results))


def _token(path: str | None) -> str:
    if path is None:
        raise InputError("is required: the file with Grafana's token", key="--token-file")
    token = read_text(Path(path)).strip()
    if not token.isascii() or len(token.split()) != 1:
        raise InputError("must hold one token and nothing else", file=path, key="--token-file")
    return token


@dataclass(frozen=True, kw_only=True)
class Pushed:
    """The result for one dashboard or group of rules; for a dry run, the expected one."""

    uid: str
    outcome: Outcome
    detail: str = ""


@dataclass(frozen=True, kw_only=True)
class _Grafana:
    """A client, and whether to replace users' changes (`overwrite`) and to write at all."""

    api: Any
    overwrite: bool
    dry_run: bool

    def get(self, request: Any, *names: str) -> Any:
        """Return an object; None if it does not exist or the token may not read it."""
        try:
            return request(*names)
        except _client_error() as error:
            if error.status_code in _NOT_FOUND:
                return None
            raise


def push(
    url: str,
    token: str,
    dashboards: Iterable[JsonObject],
    groups: Iterable[JsonObject] = (),
    *,
    store: str | None = None,
    overwrite: bool = False,
    dry_run: bool = False,
) -> list[Pushed]:
    """Send dashboards and groups of alert rules; a conflict does not stop the others.

    Args:
        groups: as `alert_rules.api_groups` returns them.
        store: uid of a data source without which nothing is sent.

    Raises:
        InputError: the address, the token or `store` is wrong, or the client is not installed.
        OutriderError: Grafana does not answer, or refuses the request.
    """
    grafana = _Grafana(api=_make_client(url, token), overwrite=overwrite, dry_run=dry_run)
    try:
        if store is not None:
            _check_store(grafana, store)
        _create_folder(grafana)
        results = [_push_dashboard(grafana, dashboard) for dashboard in dashboards]
        return results + [_push_group(grafana, group) for group in groups]
    except _client_error() as error:
        raise _make_error(error, url) from None
    except OSError:  # the client's connection errors; their text may contain the request
        raise OutriderError(f"{url}: Grafana does not answer") from None


def check_url(url: str) -> None:
    """Check that a push is possible.

    Raises:
        InputError: the address is invalid, or the client is not installed.
    """
    parts = urlsplit(url)
    if parts.scheme not in ("http", "https") or not parts.hostname:
        message = f"{url!r} is not an address such as https://grafana.example"
        raise InputError(message, key="--push")
    _client_error()


def _make_client(url: str, token: str) -> Any:
    check_url(url)
    from grafana_client import GrafanaApi, TokenAuth

    return GrafanaApi.from_url(url=url, credential=TokenAuth(token), timeout=TIMEOUT_SECONDS)


def _client_error() -> Any:
    """Return the client's exception for unsuccessful answers.

    Raises:
        InputError: the client is not installed.
    """
    try:
        from grafana_client.client import GrafanaException
    except ImportError:
        message = (
            "needs grafana-client in a separate environment: install outrider[grafana] there"
            " and run this command from it"
        )
        raise InputError(message, key="--push") from None
    return GrafanaException


def _make_error(error: Any, url: str) -> OutriderError:
    reason = _reason(error)
    if error.status_code == 401:
        return InputError(f"{url}: Grafana does not accept the token", key="--token-file")
    if error.status_code == 403:
        message = f"{url}: the token lacks permission (it needs the role Editor): {reason}"
        return InputError(message, key="--token-file")
    return OutriderError(f"{url}: Grafana answers {error.status_code}: {reason}")


def _reason(error: Any) -> str:
    response = error.response
    message = response.get("message", response) if isinstance(response, dict) else response
    return " ".join(str(message).split())[:200]


def _check_store(grafana: _Grafana, uid: str) -> None:
    """Check that the rules' data source exists: Grafana accepts rules without it.

    The settings list the data sources that the token may query; their own API may need more rights.
    """
    settings = grafana.get(grafana.api.client.GET, "/frontend/settings") or {}
    sources = settings.get("datasources")
    if sources is None or any(source.get("uid") == uid for source in sources.values()):
        return
    others = [
        f"{source.get('uid')} ({name})"
        for name, source in sorted(sources.items())
        if "prometheus" in source.get("type", "")
    ]
    advice = f"choose one of {', '.join(others)}" if others else "add a Prometheus data source"
    message = f"Grafana has no data source with the uid {uid!r}: {advice}, or use --no-alert-rules"
    raise InputError(message, key="--store")


def _create_folder(grafana: _Grafana) -> None:
    if grafana.dry_run or grafana.get(grafana.api.folder.get_folder, FOLDER_UID) is not None:
        return
    try:
        grafana.api.folder.create_folder(FOLDER_TITLE, uid=FOLDER_UID)
    except _client_error() as error:
        if error.status_code not in _EXISTS:
            raise


# Dashboards


def _push_dashboard(grafana: _Grafana, dashboard: JsonObject) -> Pushed:
    uid = dashboard["uid"]
    present = grafana.get(grafana.api.dashboard.get_dashboard, uid)
    if present is not None:
        if present.get("meta", {}).get("provisioned"):
            message = (
                f"dashboard {uid} is provisioned from a file: change the file, or remove its"
                " provider"
            )
            raise InputError(message, key="--push")
        if _is_same(present["dashboard"], dashboard):
            return Pushed(uid=uid, outcome="as it was")
        if not grafana.overwrite and (user := _changed_by(grafana.api, uid)):
            detail = f"changed in Grafana by {user}; --overwrite replaces it"
            return Pushed(uid=uid, outcome="conflict", detail=detail)
    outcome: Outcome = "changed" if present is not None else "made"
    if grafana.dry_run:
        return Pushed(uid=uid, outcome=outcome)
    body: JsonObject = {
        "dashboard": {**dashboard, "id": None},
        "folderUid": FOLDER_UID,
        "overwrite": grafana.overwrite,
        "message": f"{MESSAGE} {__version__}",
    }
    if present is not None:
        # If another user saves in between, the version differs and Grafana answers 412.
        version = present["dashboard"]["version"]
        body["dashboard"].update(id=present["dashboard"].get("id"), version=version)
    try:
        grafana.api.dashboard.update_dashboard(body)
    except _client_error() as error:
        if error.status_code != 412:
            raise
        status = error.response.get("status") if isinstance(error.response, dict) else None
        detail = _CONFLICTS.get(str(status), _reason(error))
        return Pushed(uid=uid, outcome="conflict", detail=detail)
    return Pushed(uid=uid, outcome=outcome)


def _changed_by(api: Any, uid: str) -> str:
    """Return who saved the newest version; empty if Outrider did."""
    answer = api.dashboard_versions.get_dashboard_versions_by_uid(uid)
    versions = answer.get("versions", []) if isinstance(answer, dict) else answer
    newest: JsonObject = max(versions, key=lambda entry: entry["version"], default={})
    if str(newest.get("message", "")).startswith(MESSAGE):
        return ""
    return str(newest.get("createdBy") or "an unknown user")


def _is_same(present: JsonObject, ours: JsonObject) -> bool:
    fields = {key: value for key, value in present.items() if key not in _SET_BY_GRAFANA}
    return fields == ours


# Alert rules


def _push_group(grafana: _Grafana, group: JsonObject) -> Pushed:
    """Send one group: `title`, `folderUid`, `interval` (seconds) and `rules`.

    Users may edit the rules in Grafana (`X-Disable-Provenance`).
    """
    name = f"alert rules {group['title']}"
    api = grafana.api.alertingprovisioning
    present = grafana.get(api.get_rule_group, group["folderUid"], group["title"])
    present_rules = {rule["uid"]: rule for rule in (present or {}).get("rules") or []}
    rules = [_with_hash(rule) for rule in group["rules"]]
    hashes = {rule["uid"]: rule_hash(rule) for rule in rules}
    if (
        present_rules
        and {uid: rule_hash(rule) for uid, rule in present_rules.items()} == hashes
        and present["interval"] == group["interval"]
    ):
        return Pushed(uid=name, outcome="as it was")
    changed = sorted(
        rule["title"]
        for rule in present_rules.values()
        if rule.get("annotations", {}).get(HASH_ANNOTATION) != rule_hash(rule)
    )
    if changed and not grafana.overwrite:
        more = f" and {len(changed) - 1} more" if len(changed) > 1 else ""
        detail = f"{changed[0]}{more} changed or created in Grafana; --overwrite replaces the group"
        return Pushed(uid=name, outcome="conflict", detail=detail)
    if not grafana.dry_run:
        new = [rule for rule in rules if rule["uid"] not in present_rules]
        _replace_group(api, {**group, "rules": rules}, new)
    return Pushed(uid=name, outcome="changed" if present_rules else "made")


def _replace_group(api: Any, group: JsonObject, new: list[JsonObject]) -> None:
    """Replace a group. Before 11.5.2, Grafana answers 500 unless its `new` rules are made first."""
    replace = partial(
        api.update_rule_group, group["folderUid"], group["title"], group, disable_provenance=True
    )
    try:
        replace()
        return
    except _client_error() as error:
        if error.status_code != 500 or not new:
            raise
    for rule in new:
        try:
            api.create_alertrule(rule, disable_provenance=True)
        except _client_error() as error:
            if error.status_code not in _RULE_EXISTS:
                raise
    replace()


def rule_hash(rule: JsonObject) -> str:
    """Return a hash of the fields that Grafana returns as they were sent."""
    annotations = {
        name: text for name, text in rule.get("annotations", {}).items() if name != HASH_ANNOTATION
    }
    queries = [
        {**_select(query, _QUERY_FIELDS), "model": _select(query["model"], _MODEL_FIELDS)}
        for query in sorted(rule["data"], key=lambda target: str(target["refId"]))
    ]
    text = json.dumps([_select(rule, _RULE_FIELDS), annotations, queries], sort_keys=True)
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def _with_hash(rule: JsonObject) -> JsonObject:
    return {**rule, "annotations": {**rule["annotations"], HASH_ANNOTATION: rule_hash(rule)}}


def _select(value: JsonObject, fields: tuple[str, ...]) -> JsonObject:
    """Return the fields that are set: Grafana may add or omit false and empty ones."""
    return {field: value[field] for field in fields if value.get(field)}
