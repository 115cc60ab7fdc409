// The audit log, and Outrider's own state: witnesses, warnings, pause, brake.
import { html } from "./vendor/preact-htm.js";
import { t } from "./i18n.js";
import { ask, state, useTopics } from "./store.js";
import { Decide } from "./incidents.js";
import { actionText, link, matches, Prose, Range, since, span, Subject, subjectText, Table, text, useAnswer, useKept, Wait, When } from "./ui.js";

const SHOWN_MAX = 300;
const SEARCHED_MAX = 5000;
const KINDS = ["action", "refused", "delivery", "ack", "approve", "false_alarm", "release", "restart", "pause", "resume"];

/** What an entry did, and to which job or node. Deliveries name them through their incident. */
function About({ entry }) {
  const isNamed = entry.target && typeof entry.target === "object" && (entry.target.job || entry.target.node);
  const { job, node } = (isNamed ? entry.target : state.incidents.get(entry.incident)?.subject) || {};
  const words = [entry.action ? actionText(entry.action) : entry.type, typeof entry.target === "string" && entry.target !== entry.incident && entry.target !== "*" && entry.target].filter(Boolean).join(" → ");
  return html`<span>${words}${words && (job || node) ? " · " : ""}<${Subject} subject=${{ ...(node && { node }), ...(job && { job }) }} /></span>`;
}

/** A receiver's answer to a delivery that it accepted is no reason. */
const reason = (entry) => (entry.outcome === "accepted" && entry.status ? t("accepted with HTTP status {status}", { status: entry.status }) : text(entry.why));

const author = (entry) => (entry.who === "council" ? "Outrider" : text(entry.who));

export function AuditPage() {
  const [range, setRange] = useKept("audit range", 0);
  const [what, setWhat] = useKept("audit kind", "");
  const [query, setQuery] = useKept("audit search", "");
  const asked = query.trim();
  const limit = asked ? SEARCHED_MAX : SHOWN_MAX;
  const [entries, error] = useAnswer(() => ask(`/v1/audit?limit=${limit}&what=${what}${range ? `&since=${since(range)}` : ""}`), `${range} ${what} ${limit}`, 4000);
  const found = (entries || []).filter((entry) => !asked || matches(asked, ...Object.values(entry), author(entry), t(text(entry.what)), actionText(entry.action), reason(entry), subjectText(state.incidents.get(entry.incident)?.subject)));
  const rows = found.slice(0, SHOWN_MAX).map((entry) => [
    html`<${When} wall=${entry.wall} />`, author(entry), t(text(entry.what)), html`<${About} entry=${entry} />`,
    entry.incident ? html`<a href=${link("incident", entry.incident)}><code>${text(entry.incident).slice(0, 8)}</code></a>` : "", html`<${Prose} text=${reason(entry)} />`,
  ]);
  return html`<h1>${t("Audit")}</h1><p class="soft">${t("Actions, refusals, operators' commands and deliveries, newest first.")}</p>${error ? html`<p class="bad" role="alert">${error}</p>` : null}
    <div class="tools"><${Range} value=${range} set=${setRange} />
      <label>${t("what")} <select id="what" value=${what} onChange=${(event) => setWhat(event.target.value)}><option value="">${t("all")}</option>
        ${KINDS.map((kind) => html`<option key=${kind} value=${kind}>${t(kind)}</option>`)}</select></label>
      <label>${t("Search")} <input id="search-audit" type="search" value=${query} onInput=${(event) => setQuery(event.target.value)} /></label>
      <span class="soft" role="status">${t("{n} found", { n: found.length })}${entries?.length === limit ? `, ${t("among the newest {n}", { n: limit })}` : ""}</span></div>
    ${entries ? html`<${Table} caption=${t("Audit")} heads=${[t("when"), t("who"), t("what"), t("about"), t("incident"), t("why")]} rows=${rows} ...${range || what || asked ? {} : { empty: t("Nothing was done or refused yet. To try the alert targets:"), command: "outrider test" }} />` : error ? null : html`<${Wait} />`}`;
}

export function OutriderPage() {
  useTopics("status", "connection");
  const { status } = state;
  const rows = Object.entries(status.witnesses || {}).map(([name, seen]) => [text(name), seen.up === true ? t("up") : seen.up === false ? t("down") : t("unknown"), name === status.leader ? t("leader") : "", name === status.witness ? t("serves this page") : ""]);
  const facts = [[t("site"), status.site], [t("mode"), t(text(status.mode))], [t("version"), status.version], [t("nodes"), status.nodes], [t("free spares"), (status.spares || []).length],
    [t("deliverer"), status.deliverer ? t("up") : t("down")], [t("fencing number"), status.fence], [t("heartbeats received"), status.heartbeats], [t("lag"), span(status.lag_seconds)], [t("stalls"), status.stalls]];
  return html`<h1>${t("Services")}</h1>
    <dl class="facts">${facts.map(([title, value]) => html`<div key=${title}><dt>${title}</dt><dd>${text(value ?? t("unknown"))}</dd></div>`)}</dl>
    <div class="buttons">${status.paused
      ? html`<${Decide} id="resume" class="main" title=${t("Resume actions")} path="/v1/pause" body=${{ on: false }} what=${t("Allows actions again.")} />`
      : html`<${Decide} id="pause" title=${t("Pause all actions")} path="/v1/pause" body=${{ on: true }} what=${t("No actions on jobs or nodes until an operator resumes them. Detection continues.")} />`}
      <${Decide} id="reset-brake" title=${t("Reset the brake")} path="/v1/reset_brake" body=${{}} what=${t("Allows actions again after a mass failure.")} /></div>
    <section aria-labelledby="witnesses"><h2 id="witnesses">${t("Witnesses")}</h2><${Table} caption=${t("Witnesses")} heads=${[t("witness"), t("state"), t("role"), t("web page")]} rows=${rows} /></section>
    <section aria-labelledby="warnings"><h2 id="warnings">${t("Warnings")}</h2>${(status.warnings || []).length ? html`<ul>${status.warnings.map((line, place) => html`<li key=${place}><${Prose} text=${line} /></li>`)}</ul>` : html`<p class="good">${t("none")}</p>`}</section>
    <section aria-labelledby="signals"><h2 id="signals">${t("Signals received")}</h2><${Table} isCompact caption=${t("Signals received")} heads=${[t("kind"), t("number")]} rows=${Object.entries(status.signals || {}).sort((a, b) => b[1] - a[1]).map(([kind, count]) => [kind, text(count)])} /></section>`;
}
