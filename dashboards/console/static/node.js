// One node: state, jobs, incidents, charts of its GPUs and ports, last events and readings.
import { html } from "./vendor/preact-htm.js";
import { fillIn } from "./commands.js";
import { Coverage } from "./coverage.js";
import { nodeCondition } from "./explanations.js";
import { t } from "./i18n.js";
import { ask, state, useTopics } from "./store.js";
import { Decide, Line, Maintenance, sorted } from "./incidents.js";
import { runs } from "./jobs.js";
import { incidentMarks, Plot } from "./charts.js";
import { Chip, Empty, figure, LETTERS, link, Prose, span, subjectText, Table, text, useAnswer, Wait, When } from "./ui.js";

export function NodePage({ name }) {
  useTopics("states", "incidents", "status", "fleet");
  const [details, error] = useAnswer(() => ask(`/console/api/node?name=${encodeURIComponent(name)}`), name, 2000);
  const crumb = html`<p class="crumb"><a href="#/">${t("Fleet")}</a> › ${name}</p>`;
  if (!details) return html`${crumb}<h1>${name}</h1><${Wait} error=${error} />`;
  const { node } = details;
  const at = state.fleet ? state.fleet.nodes.indexOf(name) : -1;
  const condition = nodeCondition(name);
  const facts = [
    [t("rack"), node.rack || t("unknown")], [t("switches"), [...new Set([node.switch, ...Object.values(node.nics || {})].filter(Boolean))].join(", ") || t("unknown")],
    [t("GPUs"), node.gpus ?? t("unknown")], [t("address"), node.address || t("unknown")], [t("last heartbeat"), details.heard_s === null ? t("never") : t("{time} ago", { time: span(details.heard_s) })],
    [t("spare"), details.spare || state.letters[at] === "p" ? t("yes") : t("no")],
  ];
  const about = sorted([...state.incidents.values()].filter((incident) => incident.subject && incident.subject.node === name));
  const jobs = Object.entries(details.jobs);
  return html`${crumb}<h1><${Chip} state=${LETTERS[state.letters[at]] || "unknown"} /> ${text(name)}</h1>
    ${error ? html`<p class="bad" role="alert">${error}</p>` : null}
    ${condition ? html`<p role="status" id="node-condition"><${Chip} state=${condition.state} /><${Prose} text=${[condition.reason, condition.advice].filter(Boolean).join(": ")} /></p>` : null}
    <dl class="facts">${facts.map(([title, value]) => html`<div key=${title}><dt>${title}</dt><dd>${text(value)}</dd></div>`)}</dl>
    <div class="buttons"><${Maintenance} what="node" names=${[name]} />
      ${condition?.state === "broken" ? html`<${Decide} id="release" title=${t("Release")} path="/v1/release" body=${{ node: name }} what=${t("Ends the quarantine of {name}: it can get work again.", { name })} />` : null}</div>
    ${details.agentless ? html`<${Agentless} ...${details.agentless} />` : details.heard_s === null ? html`<${Empty} why=${t("No heartbeat has arrived. Start the agent on this node, or check it there:")} command=${fillIn("outrider doctor --node NODE", { node: name })} />` : null}
    <${Coverage} coverage=${details.coverage} />
    <div class="columns"><section aria-labelledby="node-jobs"><h2 id="node-jobs">${t("Jobs")}</h2>${jobs.length ? html`<ul>${jobs.map(([job, ranks]) => html`<li key=${job}><a href=${link("job", job)}>${job}</a> · ${t("ranks")} ${runs(ranks)}</li>`)}</ul>` : html`<p class="soft">${details.agentless || details.heard_s === null ? t("jobs are seen only by an agent") : t("no job runs here")}</p>`}</section>
    <section aria-labelledby="node-incidents"><h2 id="node-incidents">${t("Incidents")}</h2>${about.length ? html`<ul class="lines">${about.slice(0, 20).map((incident) => html`<${Line} key=${incident.incident} incident=${incident} />`)}</ul>` : html`<p class="soft">${t("no entries")}</p>`}</section></div>
    <${Gauges} gauges=${Object.entries(details.gauges)} marks=${incidentMarks(about)} />
    <${Errors} charts=${details.errors || {}} marks=${incidentMarks(about)} />
    <section aria-labelledby="events"><h2 id="events">${t("Last events")}</h2><${Table} caption=${t("Last events")} heads=${[t("when"), t("what"), t("where"), t("value"), t("text")]}
      rows=${details.events.map((event) => [html`<${When} wall=${event.wall} />`, t(text(event.kind)), part(event.subject), shown(event.value), text(event.text) || detail(event.data)])} /></section>
    <section aria-labelledby="readings"><h2 id="readings">${t("Last readings")}</h2><${Readings} readings=${details.readings} /></section>`;
}

/** What the exporters of a node without an agent show. */
function Agentless({ seen, unseen }) {
  const listed = (faults) => faults.map((fault) => t(text(fault))).join(", ") || t("none");
  return html`<p>${t("This node has no agent. It is watched through Prometheus.")}</p>
    <dl class="facts" id="agentless"><div><dt>${t("seen")}</dt><dd>${listed(seen)}</dd></div><div><dt>${t("not seen")}</dt><dd>${listed(unseen)}</dd></div></dl>`;
}

function Gauges({ gauges, marks }) {
  const titles = { temp_c: t("GPU temperature, °C"), power_w: t("Power, W"), sm_mhz: t("Clock, MHz"), util: t("Utilization, %") };
  const read = Object.keys(titles).filter((key) => gauges.some(([, history]) => history[key].some((value) => value !== null)));
  return html`<div class="columns pairs">${read.map((key) => html`<${Plot} key=${key} title=${titles[key]} marks=${marks} zero=${key !== "temp_c"}
    series=${gauges.map(([gpu, history]) => ({ label: `GPU ${gpu}`, times: history.wall.map(Math.round), values: history[key] }))} />`)}</div>`;
}

function Errors({ charts, marks }) {
  const titles = { ecc_uncorrected: t("Uncorrected ECC errors"), ecc_corrected: t("Corrected ECC errors"), nvlink: t("NVLink errors"), rdma: t("RDMA port errors") };
  if (!Object.keys(charts).length) return html`<p class="soft">${t("No counts of ECC, NVLink or RDMA errors have arrived.")}</p>`;
  return html`<div class="columns pairs">${Object.keys(titles).filter((key) => charts[key]).map((key) => html`<${Plot} key=${key} title=${titles[key]} marks=${marks} zero=${true} counts=${true}
    series=${Object.entries(charts[key]).map(([label, points]) => ({ label, times: points.map(([wall]) => wall), values: points.map(([, count]) => count) }))} />`)}</div>`;
}

/** A table for each kind of reading: a row for each part, a column for each value that is not zero everywhere. */
function Readings({ readings }) {
  if (!readings.length) return html`<${Empty} why=${t("No readings yet. To see what the node's collectors can read, run there:")} command="outrider agent --once" />`;
  return [...new Set(readings.map((reading) => reading.kind))].map((kind) => {
    const parts = readings.filter((reading) => reading.kind === kind).map((reading) => ({ ...reading, data: { value: reading.value, ...reading.data, boot: null, observed_s: null } }));
    const keys = [...new Set(parts.flatMap((reading) => Object.keys(reading.data).filter((key) => !["", "0"].includes(shown(reading.data[key])))))];
    const rows = parts.map((reading) => [part(reading.subject), ...keys.map((key) => shown(reading.data[key])), html`<${When} wall=${reading.wall} />`]);
    return html`<details key=${kind}><summary>${t(kind)} <span class="soft">${keys.length ? parts.length : t("all zero")}</span></summary>
      <${Table} caption=${t(kind)} heads=${[t("where"), ...keys.map((key) => t(key)), t("when")]} rows=${rows} /></details>`;
  });
}

const shown = (value) => (typeof value === "number" ? figure(value, 6) : Array.isArray(value) ? value.map(shown).join(", ")
  : value && typeof value === "object" ? detail(value) : text(value));

const part = (subject) => subjectText(Object.fromEntries(Object.entries(subject).filter(([key]) => key !== "node" && key !== "uuid")));

const detail = (data) => Object.entries(data || {}).filter(([key]) => key !== "boot" && key !== "observed_s").slice(0, 12)
  .map(([key, value]) => `${key} ${shown(value)}`).join(", ");
