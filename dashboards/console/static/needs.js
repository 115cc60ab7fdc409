// "Needs you": everything that waits for an operator, each with the button that answers it.
import { html, useState } from "./vendor/preact-htm.js";
import { kindName } from "./coverage.js";
import { deadlineText, isOutOfService, repairText } from "./explanations.js";
import { faultText, t } from "./i18n.js";
import { Decide } from "./incidents.js";
import { isOpen, listed, state, useTopics } from "./store.js";
import { clock, isFalseAlarm, link, NodeLink, Prose, stopsWork, text, When } from "./ui.js";

/** So many items fit the first screen of a phone. After a mass failure there may be thousands. */
const FIRST_ITEMS = 3;
const MORE_ITEMS = 50;
/** Reasons for which an operator's restart brings a job back. */
const RESTART_HELPS = ["limit", "brake", "crash_loop", "approval", "failed", "no_effect", "waiting", "policy"];

const Open = ({ page, name }) => html`<a class="button" href=${link(page, name)}>${t("Open")}</a>`;
/** `about` is its key in the list, so that an open dialogue stays with it when the list changes. */
const Item = ({ id, kind, title, detail, action }) => html`<li id=${`needs-${id}`} class=${`need n-${kind}`}>
  <div><b>${title}</b><p>${detail}</p></div><div class="answer">${action}</div></li>`;

/** An incident's fault as a link, and its node. */
function Cause({ name }) {
  const incident = state.incidents.get(name);
  if (!incident) return null;
  const node = incident.subject?.node;
  return html`${node ? html`<${NodeLink} name=${node} />: ` : null}<a href=${link("incident", name)}>${faultText(incident.fault, state.faults)}</a>${" "}`;
}

function pause({ paused, pause: origin }) {
  if (!paused) return [];
  const detail = origin ? html`${text(origin.who) || t("unknown")}${origin.wall ? html`, <${When} wall=${origin.wall} />` : null}${origin.reason ? `: ${text(origin.reason)}` : ""}` : null;
  const action = html`<${Decide} id="needs-resume" class="main" title=${t("Resume actions")} path="/v1/pause" body=${{ on: false }} what=${t("Allows actions again.")} />`;
  return [{ id: "pause", about: "pause", kind: "warn", title: t("All actions are paused."), detail, action }];
}

function approvals({ waiting = {} }) {
  return Object.entries(waiting).filter(([name]) => state.incidents.has(name)).map(([name, approval], at) => ({
    id: `approval-${at}`, about: `approval ${name}`, kind: "warn", title: t("Approval needed: {actions}", { actions: approval.for.join(", ") }),
    detail: html`<${Cause} name=${name} />${deadlineText(approval)}`,
    action: html`<${Decide} id=${`needs-approve-${at}`} class="main" title=${t("Approve")} path="/v1/approve" body=${{ incident: name }} what=${t("Carries out the actions that wait for approval.")} />`,
  }));
}

function downJobs({ jobs = {} }) {
  const outages = Object.entries(jobs).map(([label, job]) => job.standstill && { ...job.standstill, job: label, key: job.id ? `${job.name}@${job.id}` : label }).filter((outage) => outage && !["restarting", "program_failed"].includes(outage.reason_code));
  return outages.sort((first, second) => second.gpus - first.gpus).map((outage, at) => ({
    id: `job-${at}`, about: `job ${outage.job}`, kind: "bad",
    title: html`<a href=${link("job", outage.job)}>${text(outage.job)}</a> ${t("is down. Idle GPUs: {gpus}, since {time}", { gpus: outage.gpus, time: clock(outage.since) })}`,
    detail: html`<${Cause} name=${outage.incident} /><${Prose} text=${`${outage.why}.`} />`,
    action: RESTART_HELPS.includes(outage.reason_code) && state.role !== "viewer"
      ? html`<${Decide} id=${`needs-restart-${at}`} class="main" title=${t("Restart")} path="/v1/restart" body=${{ job: text(outage.key) }}
          what=${t("Ends all {n} ranks of {name} and starts them again. Ranks with the SDK save their last step first; others lose the work since their last checkpoint.", { n: outage.gpus, name: text(outage.job) })} />`
      : html`<${Open} page="job" name=${outage.job} />`,
  }));
}

/** Faults that nothing will end by itself, such as a hung mount or a NaN during a pause, unless another item has them. */
function otherFaults({ jobs = {}, node_states: nodes = {}, waiting = {}, paused }) {
  const shown = new Set([...Object.keys(waiting), ...Object.values(nodes).map((row) => row.state === "broken" && row.incident), ...Object.values(jobs).map((job) => job.standstill?.incident)]);
  const isCritical = (incident) => incident.alerts?.some((alert) => alert.severity === "critical" && !alert.standing && !alert.is_over);
  const isOfMachine = (incident) => !["app", "data", "none", "monitor"].includes(incident.culprit);
  const waits = (incident) => incident.state === "confirmed" && !shown.has(incident.incident)
    && (incident.response === "page" ? isOfMachine(incident) && incident.repair !== "none" : paused && stopsWork(incident));
  return listed().filter((incident) => isOpen(incident) && (isCritical(incident) || waits(incident))).map((incident, at) => ({
    id: `fault-${at}`, about: `fault ${incident.incident}`, kind: isCritical(incident) ? "bad" : "warn", title: html`<${Cause} name=${incident.incident} />`,
    detail: html`<${Prose} text=${incident.explanation} />`, action: html`<${Open} page="incident" name=${incident.incident} />`,
  }));
}

function nodesToRepair({ node_states: nodes = {} }) {
  return Object.entries(nodes).filter(([, row]) => row.state === "broken").map(([node, cause], at) => ({
    id: `node-${at}`, about: `node ${node}`, kind: isOutOfService(node) ? "soft" : "warn",
    title: html`<${NodeLink} name=${node} /> ${isFalseAlarm(state.incidents.get(cause.incident)) ? t("is out of service after a false alarm") : t("is broken")}`,
    detail: isFalseAlarm(state.incidents.get(cause.incident)) ? null : html`${cause.reason ? html`<a href=${link("incident", cause.incident)}>${faultText(cause.reason, state.faults)}</a> ` : null}${cause.removal === "done" ? repairText(cause.repair) : html`<${Prose} text=${cause.advice} />`}`,
    action: html`<${Decide} id=${`needs-release-${at}`} title=${t("Release")} path="/v1/release" body=${{ node }} what=${t("Ends the quarantine of {name}: it can get work again.", { name: node })} />`,
  }));
}

function blindSpots({ coverage }) {
  return (coverage?.gaps || []).filter((gap) => gap.is_blind).map((gap, at) => ({
    id: `blind-${at}`, about: `blind ${at}`, kind: "warn", title: gap.kinds.includes("heartbeats") ? t("Silent: {nodes}", { nodes: text(gap.nodes) }) : t("Blind on {nodes}: {kinds}", { nodes: text(gap.nodes), kinds: gap.kinds.map(kindName).join(", ") }),
    detail: html`<${Prose} text=${gap.reason} /> <code>outrider doctor</code>`,
    action: html`<button onClick=${() => document.querySelector(".coverage")?.scrollIntoView({ block: "center" })}>${t("Details")}</button>`,
  }));
}

/** Findings of the leader about Outrider's own services. Jobs and nodes have their own items. */
function services({ health }) {
  return (health?.problems || []).filter((found) => !["jobs", "incidents", "coverage"].includes(found.check)).map((found, at) => ({
    id: `service-${at}`, about: `service ${at}`, kind: found.state === "failing" ? "bad" : "warn", title: text(found.text), detail: html`<${Prose} text=${found.fix} />`,
  }));
}

export function NeedsYou() {
  useTopics("status", "incidents");
  const [shown, setShown] = useState(FIRST_ITEMS);
  const faults = Object.groupBy(otherFaults(state.status), (item) => item.kind);
  const items = [pause, approvals, downJobs, () => faults.bad ?? [], services, blindSpots, nodesToRepair, () => faults.warn ?? []].flatMap((find) => find(state.status));
  const open = listed().filter(isOpen).length;
  return html`<section class="needs" aria-labelledby="needs"><h2 id="needs">${t("Needs you")} ${items.length ? html`<span class="count">${items.length}</span>` : null}</h2>
    ${items.length ? html`<ul>${items.slice(0, shown).map((item) => html`<${Item} key=${item.about} ...${item} />`)}</ul>` : html`<p class="soft">${t("Nothing waits for an operator.")}</p>`}
    <p class="buttons">${items.length > shown ? html`<button class="quiet" onClick=${() => setShown(shown + MORE_ITEMS)}>${t("show {n} more", { n: Math.min(MORE_ITEMS, items.length - shown) })}</button>` : null}
      ${open ? html`<a href="#/incidents">${t("Open incidents")}: ${open}</a>` : null}</p></section>`;
}
