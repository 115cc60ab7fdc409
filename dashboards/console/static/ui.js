// Components that all pages use. Data is always inserted as text, never as markup.
import { html, useEffect, useState } from "./vendor/preact-htm.js";
import { t } from "./i18n.js";

/** Letters in the witness's string of node states, the worst first. */
export const LETTERS = {
  l: "lost", q: "quarantined", f: "fault", r: "recovering", m: "maintenance", s: "suspect", n: "unstable", i: "silent", u: "unknown",
  a: "agentless", p: "spare", h: "healthy",
};

export const text = (value) => (value === null || value === undefined ? "" : typeof value === "object" ? JSON.stringify(value) : String(value));

/** `n7 gpu 3` from a subject's keys. */
export function subjectText(subject) {
  const entries = Object.entries(subject || {});
  return entries.map(([key, value]) => (key === "node" ? text(value) : `${key} ${text(value)}`)).join(" · ");
}

export const link = (page, name) => `#/${page}/${encodeURIComponent(text(name))}`;

/** A moment as `12-29 01:00:21 UTC`. Pages and the witnesses' own texts use UTC too. */
export function clock(wall) {
  const date = typeof wall === "number" ? new Date(wall * 1000) : new Date(wall);
  if (!wall || Number.isNaN(date.getTime())) return t("unknown");
  return `${date.toISOString().slice(5, 19).replace("T", " ")} UTC`;
}

/** The same without the day and the zone, for axes and timelines. */
export const timeOfDay = (wall) => clock(wall).slice(6, 14);

/** A witness's text, in which backticks mark commands. */
export const Prose = ({ text: whole }) => text(whole).split("`").map((part, at) => (at % 2 ? html`<code key=${at}>${part}</code>` : part));

export function ago(wall) {
  const date = typeof wall === "number" ? wall * 1000 : Date.parse(wall);
  if (!wall || Number.isNaN(date)) return t("unknown");
  return t("{time} ago", { time: span((Date.now() - date) / 1000) });
}

/** A moment, both as a time of day and as an age. */
export function When({ wall }) {
  const [, tick] = useState(0);
  useEffect(() => {
    const timer = setInterval(() => tick(Date.now()), 5000);
    return () => clearInterval(timer);
  }, []);
  return html`<span><time>${clock(wall)}</time> <span class="soft age">(${ago(wall)})</span></span>`;
}

/** In place of something that does not exist yet: why, and the command that makes it. */
export const Empty = ({ why, command }) => html`<div class="empty"><p>${why}</p>${command ? html`<code>${command}</code>` : null}</div>`;

export function span(seconds) {
  if (seconds === null || seconds === undefined || Number.isNaN(seconds)) return t("unknown");
  const whole = Math.max(0, seconds);
  if (whole > 0 && whole < 0.1) return `${Math.max(1, Math.round(whole * 1000))} ms`;
  if (whole < 10) return `${whole.toFixed(1)} s`;
  if (whole < 120) return `${Math.round(whole)} s`;
  if (whole < 7200) return `${Math.round(whole / 60)} min`;
  if (whole < 172800) return `${Math.round(whole / 3600)} h`;
  return `${Math.round(whole / 86400)} d`;
}

/** A rounded number. The witness sends NaN and infinity as text, because JSON has no such numbers. */
export const figure = (value, digits = 4) => (typeof value === "number" ? Number(value.toPrecision(digits)).toString() : typeof value === "string" ? value : t("unknown"));

export const Chip = ({ state }) => html`<span class=${`chip s-${text(state)}`}>${t(text(state).replaceAll("_", " "))}</span>`;

export const stopsWork = (incident) => incident.response === "restart" || Object.keys(incident.standstills || {}).length > 0;

/** `false_alarm` is who has reported it, and may be empty. */
export const isFalseAlarm = (incident) => typeof incident?.false_alarm === "string";

/** An incident's state. A confirmed one is red only if work has stopped or is being stopped. */
export function IncidentChip({ incident }) {
  const harm = !["confirmed", "acting"].includes(incident.state) || stopsWork(incident) ? "" : ["drain", "page"].includes(incident.response) ? "s-fault" : "s-finding";
  return html`<span class=${`chip ${harm || `s-${text(incident.state)}`}`}>${t(isFalseAlarm(incident) ? "false_alarm" : text(incident.state))}</span>`;
}

export const percent = (share) => (typeof share === "number" ? `${(100 * share).toFixed(1)} %` : t("unknown"));

export const DAY_SECONDS = 86400;
const RANGES = [3600, 6 * 3600, DAY_SECONDS, 7 * 86400, 30 * 86400];

/** The beginning of a range of so many seconds, in seconds since 1970; 0 stands for all time. */
export const since = (range) => (range ? Math.floor(Date.now() / 1000 - range) : 0);

export const Range = ({ value, set }) => html`<label>${t("Time range")} <select id="range" value=${value} onChange=${(event) => set(Number(event.target.value))}>
  ${RANGES.map((range) => html`<option key=${range} value=${range}>${t("last {time}", { time: span(range) })}</option>`)}<option value="0">${t("all")}</option></select></label>`;

export const NodeLink = ({ name }) => html`<a class="name" href=${link("node", name)}>${text(name)}</a>`;

/** A node as a link with the colour of its state. A `note` takes the place of "healthy". */
export function Tile({ name, letter, note }) {
  const shown = LETTERS[letter] || "unknown";
  return html`<a class="tile" href=${link("node", name)}><span class=${`stripe d-${shown}`}></span>
    <span><b>${text(name)}</b><span class="tag">${[note, !(note && letter === "h") && t(shown)].filter(Boolean).join(" · ")}</span></span></a>`;
}

/** The subject with its node and job as links. */
export function Subject({ subject }) {
  return Object.entries(subject || {}).map(([key, value], place) => html`<span key=${key}>${place ? " · " : ""}${
    key === "node" ? html`<${NodeLink} name=${value} />`
    : key === "job" ? html`${t("job")} <a href=${link("job", value)}>${text(value)}</a>`
    : `${key} ${text(value)}`
  }</span>`);
}

const PAGE_ROWS = 20;

/** A table with a caption for screen readers, in pages. `rows`: arrays of cells; `heads`: titles. */
export function Table({ caption, heads, rows, empty, command, isCompact }) {
  const [wanted, turn] = useState(0);
  if (!rows.length) return command ? html`<${Empty} why=${empty} command=${command} />` : html`<p class="soft">${empty || t("no entries")}</p>`;
  const pages = Math.ceil(rows.length / PAGE_ROWS);
  const page = Math.min(wanted, pages - 1);
  return html`<div class="scroll" tabindex="0" role="region" aria-label=${caption}><table class=${isCompact ? "compact" : ""}>
    <caption class="unseen">${caption}</caption>
    <thead><tr>${heads.map((head) => html`<th scope="col" key=${head}>${head}</th>`)}</tr></thead>
    <tbody>${rows.slice(page * PAGE_ROWS, (page + 1) * PAGE_ROWS).map((row, place) => html`<tr key=${place}>${row.map((cell, at) => html`<td key=${at} data-head=${heads[at]}>${cell}</td>`)}</tr>`)}</tbody>
  </table></div>
  ${pages > 1 ? html`<p class="buttons pages"><button class="quiet" disabled=${!page} onClick=${() => turn(page - 1)}>${t("Previous")}</button>
    <span class="soft" role="status">${t("page {n} of {all}", { n: page + 1, all: pages })}</span>
    <button class="quiet" disabled=${page === pages - 1} onClick=${() => turn(page + 1)}>${t("Next")}</button></p>` : null}`;
}

/** Fetches when `key` changes, and every `every` milliseconds if given. Returns [answer, error]. An error keeps only an answer for the same key. */
export function useAnswer(get, key, every) {
  const [held, hold] = useState([null, "", key]);
  useEffect(() => {
    let over = false;
    let timer = 0;
    const go = async () => {
      try {
        const answer = await get();
        if (!over) hold([answer, "", key]);
      } catch (error) {
        if (!over) hold(([before, , its]) => [its === key ? before : null, error.message || String(error), key]);
      }
      if (!over && every) timer = setTimeout(go, every);
    };
    go();
    return () => ((over = true), clearTimeout(timer));
  }, [key]);
  return held;
}

const kept = new Map();

/** Like `useState`, for a search or a filter that is still there after Back. */
export function useKept(name, initial) {
  const [value, set] = useState(kept.get(name) ?? initial);
  return [value, (next) => (kept.set(name, next), set(next))];
}

/** Whether each word of a search is in one of some texts. */
export function matches(query, ...texts) {
  const whole = texts.map(text).join(" ").toLowerCase();
  return query.toLowerCase().split(/\s+/).every((word) => whole.includes(word));
}

export const Wait = ({ error }) => error ? html`<p class="bad" role="alert">${error}</p>` : html`<p class="soft" role="status">${t("loading ..")}</p>`;

/** An action or a response as people read it. Stored data and the API call `notify` "page". */
export const actionText = (name) => (name === "page" ? t("notify") : t(text(name)));
