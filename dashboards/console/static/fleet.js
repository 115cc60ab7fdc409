// The start page: what needs an operator, fleet map, legend, open incidents, unhealthy nodes.
import { html, useState } from "./vendor/preact-htm.js";
import { t } from "./i18n.js";
import { ask, isOpen, listed, state, useTopics } from "./store.js";
import { Coverage, isComplete } from "./coverage.js";
import { FleetMap, JOB_COLOURS } from "./map.js";
import { Line, sorted } from "./incidents.js";
import { NeedsYou } from "./needs.js";
import { brokenNodes, Training } from "./jobs.js";
import { Chip, DAY_SECONDS, Empty, LETTERS, link, matches, NodeLink, since, Table, text, Tile, useAnswer, useKept, Wait } from "./ui.js";

const UNHEALTHY = Object.keys(LETTERS).filter((letter) => !"aph".includes(letter)).join("");
const ROWS_MAX = 100;
const ENDED_MAX = 8;
/** Up to so many nodes each has a tile with its name; a search shows at most so many. */
const TILED_MAX = 32;
const FOUND_MAX = 256;
const RACKS_MAX = 12;
const PLACEMENT_MS = 5000;

export function FleetPage() {
  useTopics("fleet", "states", "incidents");
  const [placement] = useAnswer(() => ask("/console/api/placement"), "placement", PLACEMENT_MS);
  const [query, setQuery] = useKept("node search", "");
  const fleet = state.fleet;
  if (!fleet) return html`<${Wait} />`;
  const held = holders(placement || {});
  if (!fleet.nodes.length) return html`<h1>${t("Fleet")}</h1>
    <${Empty} why=${t("No nodes are configured. Add them as [[fleet.nodes]] and restart the witnesses, or begin with:")} command="outrider config init" />`;
  const head = html`<div class="title"><h1>${t("Fleet")}</h1>${fleet.nodes.length > TILED_MAX
    ? html`<input id="find" type="search" aria-label=${t("Find node or rack")} placeholder=${t("Find node or rack")} value=${query} onInput=${(event) => setQuery(event.target.value)} />` : null}</div>`;
  if (query.trim()) return html`${head}<${Found} fleet=${fleet} query=${query} held=${held} />`;
  return html`${head}<${NeedsYou} /><${Training} /><${Counts} />
    ${state.letters.every((letter) => letter === "u") ? html`<${Empty} why=${t("No heartbeat has arrived. Start on each node:")} command="outrider agent" />` : null}
    ${state.letters.includes("a") ? html`<p class="soft">${t("Agentless nodes are watched through Prometheus. Their exporters show no fault, but cannot show lost nodes or jobs.")}</p>` : null}
    ${fleet.nodes.length <= TILED_MAX ? html`<${Racks} nodes=${[...fleet.nodes.keys()]} held=${held} />` : html`<${LargeFleet} fleet=${fleet} held=${held} setQuery=${setQuery} />`}
    <section aria-labelledby="open-now"><h2 id="open-now">${t("Open incidents")}</h2><${OpenNow} /><${CoverageNow} /></section>
    <${LastDay} /><${Unhealthy} />`;
}

/** The largest jobs, which have a colour each, and node -> the largest job on it. */
function holders(placement) {
  const jobs = Object.keys(placement).sort((a, b) => placement[b].length - placement[a].length || a.localeCompare(b));
  return { coloured: jobs.slice(0, JOB_COLOURS), hasOthers: jobs.length > JOB_COLOURS, jobOf: new Map(jobs.toReversed().flatMap((job) => placement[job].map((node) => [node, job]))) };
}

const JobLegend = ({ held }) => (held.coloured.length ? html`<ul class="legend" aria-label=${t("Jobs")}>${held.coloured.map((job, at) =>
  html`<li key=${job}><span class=${`dot j-${at}`} aria-hidden="true"></span><a href=${link("job", job)}>${text(job)}</a></li>`)}
  ${held.hasOthers ? html`<li><span class=${`dot j-${JOB_COLOURS}`} aria-hidden="true"></span>${t("other jobs")}</li>` : null}</ul>` : null);

/** [rack, its nodes] of some nodes; both by their places in the fleet. */
function byRack(nodes) {
  const racks = new Map(nodes.map((node) => [state.fleet.rack[node], []]));
  for (const node of nodes) racks.get(state.fleet.rack[node]).push(node);
  return [...racks];
}

const Racks = ({ nodes, held }) => html`<div class="racks">${byRack(nodes).map(([rack, members]) => html`<section key=${rack}>
  <h2>${text(state.fleet.racks[rack]) || t("no rack")}</h2><div class="tiles">${members.map((node) =>
    html`<${Tile} key=${node} name=${state.fleet.nodes[node]} letter=${state.letters[node]} note=${held.jobOf.get(state.fleet.nodes[node])} />`)}</div></section>`)}</div>`;

function Found({ fleet, query, held }) {
  const found = [...fleet.nodes.keys()].filter((node) => matches(query, fleet.nodes[node], fleet.racks[fleet.rack[node]]));
  return html`<p class="soft">${t("{n} found", { n: found.length })}${found.length > FOUND_MAX ? `, ${t("{n} more not shown", { n: found.length - FOUND_MAX })}` : ""}</p>
    <${Racks} nodes=${found.slice(0, FOUND_MAX)} held=${held} />`;
}

function LargeFleet({ fleet, held, setQuery }) {
  const [mark, setMark] = useState("");
  const [at, setAt] = useState(-1);
  const all = [...fleet.nodes.keys()];
  const worst = byRack(all.filter((node) => UNHEALTHY.includes(state.letters[node]) && fleet.racks[fleet.rack[node]]))
    .sort((a, b) => b[1].length - a[1].length).slice(0, RACKS_MAX);
  const name = at >= 0 ? fleet.nodes[at] : null;
  return html`<div class="tools">
      <label>${t("Highlight switch")} <select value=${mark} onChange=${(event) => setMark(event.target.value)}>
        <option value="">${t("none")}</option>
        ${switches(fleet).map(([place, unhealthy]) => html`<option key=${place} value=${place}>${
          unhealthy ? t("{name}: {n} unhealthy nodes", { name: text(fleet.switches[place]), n: unhealthy }) : text(fleet.switches[place])}</option>`)}
      </select></label>
      <span class="under" role="status" aria-live="polite">${name === null ? t("Point at a node or use the arrow keys.")
        : `${text(name)} · ${t(LETTERS[state.letters[at]] || "unknown")} · ${text(fleet.racks[fleet.rack[at]]) || t("no rack")}${
          fleet.switch[at].length ? ` · ${fleet.switch[at].map((index) => text(fleet.switches[index])).join(", ")}` : ""}${held.jobOf.has(name) ? ` · ${held.jobOf.get(name)}` : ""}`}</span>
    </div>
    <div class="mapbox"><${FleetMap} mark=${mark === "" ? null : Number(mark)} point=${setAt} held=${held}
      open=${(node) => (location.hash = link("node", fleet.nodes[node]))} /><${JobLegend} held=${held} /></div>
    ${worst.length ? html`<p class="buttons"><span class="soft">${t("Racks with the most unhealthy nodes")}</span>${worst.map(([rack, nodes]) =>
      html`<button key=${rack} class="quiet" onClick=${() => setQuery(text(fleet.racks[rack]))}>${text(fleet.racks[rack])} <span class="count">${nodes.length}</span></button>`)}</p>` : null}`;
}

/** Places of the switches and how many of their nodes are not well, most first. */
function switches(fleet) {
  const counts = fleet.switches.map(() => 0);
  state.letters.forEach((letter, node) => UNHEALTHY.includes(letter) && fleet.switch[node].forEach((index) => (counts[index] += 1)));
  return counts.map((count, place) => [place, count]).sort((a, b) => b[1] - a[1] || a[0] - b[0]);
}

function Counts() {
  const counts = {};
  for (const letter of state.letters) counts[letter] = (counts[letter] || 0) + 1;
  return html`<ul class="legend" aria-label=${t("Nodes by state")}>${Object.entries(LETTERS).filter(([letter]) => counts[letter] || "lh".includes(letter)).map(([letter, name]) =>
    html`<li key=${letter} class=${counts[letter] ? "" : "zero"}><span class=${`dot d-${name}`} aria-hidden="true"></span>${t(name)} <b>${counts[letter] || 0}</b></li>`)}</ul>`;
}

function CoverageNow() {
  useTopics("status");
  return html`<${Coverage} coverage=${state.status.coverage} />`;
}

function OpenNow() {
  useTopics("status");
  const open = sorted(listed().filter(isOpen));
  if (!open.length) return html`<p class=${isComplete(state.status.coverage) && !brokenNodes() ? "good" : "soft"}>${t("no open incidents")}</p>`;
  return html`<ul class="lines">${open.slice(0, 12).map((incident) => html`<${Line} key=${incident.incident} incident=${incident} />`)}</ul>
    ${open.length > 12 ? html`<p><a href="#/incidents">${t("all {n} open incidents", { n: open.length })}</a></p>` : null}`;
}

/** The incidents that have led to an alert or an action, and have ended since yesterday. */
function LastDay() {
  const ended = listed().filter((incident) => incident.state === "resolved" && incident.response !== "watch" && Date.parse(incident.wall) / 1000 > since(DAY_SECONDS));
  if (!ended.length) return null;
  return html`<section aria-labelledby="last-day"><h2 id="last-day">${t("Resolved in the last 24 hours")}</h2>
    <ul class="lines">${sorted(ended).slice(0, ENDED_MAX).map((incident) => html`<${Line} key=${incident.incident} incident=${incident} />`)}</ul>
    ${ended.length > ENDED_MAX ? html`<p><a href="#/incidents">${t("{n} more not shown", { n: ended.length - ENDED_MAX })}</a></p>` : null}</section>`;
}

function Unhealthy() {
  const rows = [];
  let count = 0;
  for (const letter of UNHEALTHY) {
    state.letters.forEach((stateLetter, node) => {
      if (stateLetter !== letter) return;
      count += 1;
      if (rows.length < ROWS_MAX) rows.push(node);
    });
  }
  const fleet = state.fleet;
  const lines = rows.map((node) => [
    html`<${NodeLink} name=${fleet.nodes[node]} />`, html`<${Chip} state=${LETTERS[state.letters[node]]} />`,
    text(fleet.racks[fleet.rack[node]]), fleet.switch[node].map((index) => text(fleet.switches[index])).join(", "),
  ]);
  return html`<section aria-labelledby="unhealthy"><h2 id="unhealthy">${t("Unhealthy nodes")} <span class="soft">${count}</span></h2>
    <${Table} caption=${t("Unhealthy nodes")} heads=${[t("node"), t("state"), t("rack"), t("switches")]} rows=${lines} empty=${state.letters.includes("a") || state.status.coverage?.blind_nodes ? t("no fault is seen") : t("all nodes are healthy")} />
    ${count > rows.length ? html`<p class="soft">${t("{n} more not shown", { n: count - rows.length })}</p>` : null}</section>`;
}
