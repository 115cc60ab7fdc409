// The list of incidents, and one incident with its evidence, votes, timeline and operators' actions.
import { html, useEffect, useRef, useState } from "./vendor/preact-htm.js";
import { fillIn } from "./commands.js";
import { Coverage, isComplete } from "./coverage.js";
import { faultText, t } from "./i18n.js";
import { ask, isOpen, keep, listed, OPEN, state, notify, useTopics, who } from "./store.js";
import { counterEvidence, isOutOfService, nextSteps, votesOf, waitsForApproval } from "./explanations.js";
import { Timeline } from "./timeline.js";
import { actionText, Chip, IncidentChip, isFalseAlarm, link, matches, Prose, Range, since, Subject, subjectText, Table, text, useAnswer, useKept, Wait, When } from "./ui.js";

const PAGE = 20;
const RANK = { confirmed: 0, acting: 0, recovering: 1, suspected: 2, resolved: 3, refuted: 4 };
const HARM = { restart: 0, drain: 1, page: 2, watch: 3, ignore: 4 };

/** Sort open incidents first, by response, then by time. */
export function sorted(incidents) {
  const key = (incident) => (RANK[incident.state] ?? 5) * 10 + (isOpen(incident) ? (HARM[incident.response] ?? 5) : 0);
  return incidents.sort((a, b) => key(a) - key(b) || text(b.opened).localeCompare(text(a.opened)));
}

export const Line = ({ incident }) => html`<li class="line">
  <a class="lead" href=${link("incident", incident.incident)}><${IncidentChip} incident=${incident} />
    <b>${faultText(incident.fault, state.faults)}</b></a>
  <span class="sub"><${Subject} subject=${incident.subject} /> · ${actionText(incident.response)} · <${When} wall=${incident.opened} />${
    incident.acknowledged ? ` · ${t("acknowledged by {who}", { who: text(incident.acknowledged) })}` : ""}</span>
  ${incident.explanation ? html`<span class="summary"><${Prose} text=${incident.explanation} /></span>` : null}
</li>`;

export function IncidentsPage() {
  useTopics("incidents");
  const [filter, setFilter] = useKept("incident state", "open");
  const [query, setQuery] = useKept("incident search", "");
  const [shown, setShown] = useState(PAGE);
  const [older, setOlder] = useState("");
  const [range, setRange] = useKept("incident range", 0);
  const asked = query.trim();
  const found = sorted((asked ? [...state.incidents.values()] : listed()).filter((incident) =>
    (!range || isOpen(incident) || Date.parse(incident.wall) / 1000 >= since(range))
    && ({ all: true, open: isOpen(incident), false_alarm: isFalseAlarm(incident) }[filter] ?? incident.state === filter) && (!asked || matches(asked, ...wordsOf(incident)))));
  const more = async () => {
    setOlder(t("loading .."));
    try {
      keep(await ask("/console/api/incidents?limit=10000"), true);
      setOlder(t("all incidents are loaded"));
      notify("incidents");
    } catch (error) {
      setOlder(error.message);
    }
  };
  return html`<h1>${t("Incidents")}</h1>
    <div class="tools">
      <label>${t("State")} <select value=${filter} onChange=${(event) => (setFilter(event.target.value), setShown(PAGE))}>
        <option value="open">${t("open")}</option><option value="all">${t("all")}</option>
        ${[...OPEN, "resolved", "refuted", "false_alarm"].map((name) => html`<option key=${name} value=${name}>${t(name)}</option>`)}
      </select></label>
      <${Range} value=${range} set=${setRange} />
      <label>${t("Search")} <input id="search" type="search" value=${query} onInput=${(event) => (setQuery(event.target.value), setShown(PAGE))} /></label>
      <span class="soft" role="status">${t("{n} found", { n: found.length })}</span>
    </div>
    ${found.length ? html`<ul class="lines">${found.slice(0, shown).map((incident) => html`<${Line} key=${incident.incident} incident=${incident} />`)}</ul>`
      : html`<p class=${filter === "open" && !asked && isComplete(state.status.coverage) ? "good" : "soft"}>${filter === "open" && !asked ? t("no open incidents") : t("no entries")}</p><${Coverage} coverage=${state.status.coverage} />`}
    <p class="tools">${found.length > shown ? html`<button onClick=${() => setShown(shown + PAGE)}>${t("show {n} more", { n: Math.min(PAGE, found.length - shown) })}</button>` : null}
      <button class="quiet" onClick=${more}>${t("load older incidents")}</button> <span class="soft" role="status">${older}</span></p>`;
}

/** The ids of an incident, and what its line shows. */
const wordsOf = (incident) => [incident.incident, incident.fault, faultText(incident.fault, state.faults), t(isFalseAlarm(incident) ? "false_alarm" : text(incident.state)),
  subjectText(incident.subject), actionText(incident.response), incident.acknowledged, incident.explanation];

export function IncidentPage({ name }) {
  useTopics("incidents", "status");
  const [count, again] = useState(0);
  const live = state.incidents.get(name);
  const key = `${name} ${count} ${live ? `${live.wall} ${live.state} ${live.acknowledged} ${live.approved}` : ""}`;
  const [incident, error] = useAnswer(() => ask(`/v1/incidents/${encodeURIComponent(name)}`), key, 3000);
  if (!incident) return html`<p><a href="#/incidents">${t("Incidents")}</a></p><${Wait} error=${error} />`;
  const history = incident.history || [];
  const fault = state.faults[incident.fault] || {};
  return html`<p class="crumb"><a href="#/incidents">${t("Incidents")}</a> › <code>${text(incident.incident)}</code></p>
    <h1><${IncidentChip} incident=${incident} /> ${faultText(incident.fault, state.faults)}</h1>
    <p class="sub"><${Subject} subject=${incident.subject} /> · <code>${text(incident.fault)}</code> · ${t("response")} ${actionText(incident.response)} · <${When} wall=${incident.opened} /></p>
    ${error ? html`<p class="bad" role="alert">${error}</p>` : null}
    <p class="explanation"><${Prose} text=${incident.explanation} /></p>
    <section class="next" aria-labelledby="next"><h2 id="next">${t("What happens next")}</h2>
      <ul>${nextSteps(incident, history).map((line, place) => html`<li key=${place}><${Prose} text=${line} /></li>`)}</ul>
      <${Actions} incident=${incident} history=${history} done=${() => again(count + 1)} /></section>
    <section aria-labelledby="course"><h2 id="course">${t("Timeline")} <span class="soft">UTC</span></h2><${Timeline} incident=${incident} /></section>
    <div class="columns">
      <section aria-labelledby="why"><h2 id="why">${t("Evidence")}</h2><${Evidence} incident=${incident} /></section>
      <section aria-labelledby="why-not"><h2 id="why-not">${t("Evidence against")}</h2><${CounterEvidence} incident=${incident} fault=${fault} /></section>
    </div>
    <section aria-labelledby="votes"><h2 id="votes">${t("Votes")}</h2><${Votes} incident=${incident} /></section>
    <section aria-labelledby="sent"><h2 id="sent">${t("Deliveries")}</h2><${Deliveries} rows=${incident.actions || []} /></section>
    <${Runbook} fault=${fault} subject=${incident.subject || {}} />`;
}

function Evidence({ incident }) {
  const pieces = (incident.evidence || []).filter((piece) => piece.effect !== "veto");
  if (!pieces.length) return html`<p class="soft">${t("no evidence recorded")}</p>`;
  return html`<ul class="evidence">${pieces.map((piece, place) => html`<li key=${place} class=${`e-${text(piece.effect)}`}>
    <span class="tag">${t(text(piece.layer))} · ${t(text(piece.effect))}</span> ${text(piece.text)}</li>`)}</ul>`;
}

function CounterEvidence({ incident, fault }) {
  const lines = counterEvidence(incident);
  return html`${lines.length ? html`<ul>${lines.map((line, place) => html`<li key=${place}>${line}</li>`)}</ul>` : html`<p class="soft">${t("No evidence against it.")}</p>`}
    ${fault.false_alarms && fault.false_alarms.length ? html`<h3>${t("Common false alarms")}</h3><ul>${fault.false_alarms.map((line, place) => html`<li key=${place}><${Prose} text=${line} /></li>`)}</ul>` : null}`;
}

function Votes({ incident }) {
  const votes = votesOf(incident);
  const names = [...new Set([...Object.keys(state.status.witnesses || {}), ...votes.map(([name]) => name)])];
  const verdicts = Object.fromEntries(votes);
  return html`<ul class="votes">${names.map((name) => html`<li key=${name} class=${`v-${verdicts[name] || "none"}`}><b>${name}</b> ${t(verdicts[name] || "no vote")}</li>`)}</ul>`;
}

/** Target and state of a message. One that a target takes has that target's name. */
function destination({ type, target, state }) {
  if (target || state !== "done") return [text(target), t(text(state))];
  return type === "job.restart.requested" ? ["outrider run", t("done")] : [t("no target"), t("not sent")];
}

const Deliveries = ({ rows }) => html`<${Table} caption=${t("Deliveries")} heads=${[t("message"), t("to"), t("state"), t("attempts"), t("error")]}
  rows=${rows.map((row) => [text(row.type), ...destination(row), text(row.attempts), text(row.error)])} />`;

/** The runbook of a fault. Its first commands have the incident's own names in place of NODE, MOUNT, .. */
function Runbook({ fault, subject }) {
  if (!fault.meaning) return null;
  const list = (lines) => html`<ul>${(lines || []).map((line, place) => html`<li key=${place}><${Prose} text=${line} /></li>`)}</ul>`;
  return html`<section aria-labelledby="runbook"><h2 id="runbook">${t("Runbook")}</h2><p><${Prose} text=${fault.meaning} /></p>
    ${list(fault.advice)}<h3>${t("First commands")}</h3><pre tabindex="0">${(fault.first_commands || []).map((command) => fillIn(text(command), subject)).join("\n")}</pre>
    ${fault.undo ? html`<p><b>${t("Undo")}</b> <${Prose} text=${fault.undo} /></p>` : null}</section>`;
}

/** The operators' actions on an incident. Viewers see a note instead. */
function Actions({ incident, history, done }) {
  if (state.role === "viewer") return html`<p class="soft">${t("Read only. To act, log in with an operator's token.")}</p>`;
  const open = isOpen(incident);
  const node = incident.subject && incident.subject.node;
  const quarantined = node && isOutOfService(node);
  const target = { incident: text(incident.incident) };
  return html`<div class="buttons">
    ${waitsForApproval(incident, history) ? html`<${Decide} id="approve" class="main" title=${t("Approve")} path="/v1/approve" body=${target} done=${done} what=${t("Carries out the actions that wait for approval.")} />` : null}
    ${open && !incident.acknowledged ? html`<${Decide} id="ack" title=${t("Acknowledge")} path="/v1/ack" body=${target} done=${done} what=${t("Shows others that you are working on it. Nothing else changes.")} />` : null}
    ${open ? html`<${Decide} id="false-alarm" title=${t("False alarm")} path="/v1/false_alarm" body=${target} done=${done} what=${t("Closes the incident and counts it as a false alarm.")} />` : null}
    ${node ? html`<${Maintenance} what="node" names=${[node]} />` : null}
    ${quarantined ? html`<${Decide} id="release" title=${t("Release")} path="/v1/release" body=${{ node: text(node) }} done=${done} what=${t("Ends the quarantine of {name}: it can get work again.", { name: text(node) })} />` : null}
  </div>`;
}

/** Shows the maintenance of a node or a job, and begins or ends it. `names`: those that it may have, the usual one first. */
export function Maintenance({ what, names }) {
  const name = names.find((name) => state.status.maintenance?.includes(name));
  return name ? html`<${Chip} state="maintenance" /><${Decide} key="off" id="maintenance-off" title=${t("End maintenance")} path="/v1/maintenance" body=${{ [what]: name, on: false }} what=${t("Allows actions on {name} again.", { name })} />`
    : html`<${Decide} key="on" id="maintenance" title=${t("Maintenance")} path="/v1/maintenance" hours=${true} body=${{ [what]: names[0], on: true }} what=${t("Suspends all actions on {name} for the given time.", { name: names[0] })} />`;
}

/** Whether the user may give a command. For a team's operator, the witness decides. */
function useMayAct({ job, incident }) {
  const query = state.role === "team_operator" && (job || incident) ? String(new URLSearchParams(job ? { job } : { incident })) : "";
  const [isOwn] = useAnswer(async () => query && ask(`/console/api/may-act?${query}`), query);
  return state.role === "operator" || isOwn;
}

/** A button with a dialogue for the reason, if the user's role allows it. `body`: sent together with who and why. */
export function Decide({ id, title, path, body, what, done, hours, class: kind }) {
  const mayAct = useMayAct(body);
  const isSending = useRef(false);
  const [name, setName] = useState("");
  const [open, setOpen] = useState(false);
  const [reason, setReason] = useState("");
  const [length, setLength] = useState("3600");
  const [message, setMessage] = useState("");
  const box = useRef();
  useEffect(() => { if (open && box.current && !box.current.open) box.current.showModal(); }, [open]);
  const send = async (event) => {
    event.preventDefault();
    if (isSending.current) return;
    isSending.current = true;
    setMessage(t("sending .."));
    try {
      await ask(path, { ...body, ...(hours ? { seconds: Number(length) } : {}), who: who() || name, reason });
      setOpen(false);
      setMessage(t("sent: {title}", { title }));
      setReason("");
      if (done) setTimeout(done, 600);
    } catch (error) {
      isSending.current = false;
      setMessage(error.message);
    }
  };
  if (!mayAct) return null;
  return html`<button id=${`do-${id}`} class=${kind || ""} onClick=${() => ((isSending.current = false), setMessage(""), setOpen(true))}>${title}</button>
    ${!open && message ? html`<span class="soft" role="status">${message}</span>` : null}
    ${open ? html`<dialog ref=${box} aria-labelledby=${`t-${id}`} onClose=${() => setOpen(false)}><form onSubmit=${send}>
      <h2 id=${`t-${id}`}>${title}</h2><p>${what}</p>
      ${hours ? html`<label>${t("Duration")} <select value=${length} onChange=${(event) => setLength(event.target.value)}>
        ${[["1800", "30 min"], ["3600", "1 h"], ["14400", "4 h"], ["28800", "8 h"], ["86400", "24 h"]].map(([seconds, name]) => html`<option key=${seconds} value=${seconds}>${name}</option>`)}</select></label>` : null}
      ${who() ? null : html`<label>${t("Your name (for the audit log)")} <input id=${`who-${id}`} maxlength="80" required value=${name} onInput=${(event) => setName(event.target.value)} /></label>`}
      <label>${t("Reason (for the audit log)")} <input id=${`why-${id}`} maxlength="400" required value=${reason} onInput=${(event) => setReason(event.target.value)} /></label>
      ${message ? html`<p class="bad" role="alert">${message}</p>` : null}
      <p class="buttons"><button id=${`send-${id}`} class="main" type="submit">${title}</button>
        <button type="button" onClick=${() => setOpen(false)}>${t("Cancel")}</button></p></form></dialog>` : null}`;
}
