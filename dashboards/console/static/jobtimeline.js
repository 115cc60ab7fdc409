// A job's time line: a band of its states, a row for each node with a fault, and the details of an outage.
import { html, useEffect, useState } from "./vendor/preact-htm.js";
import { faultText, t } from "./i18n.js";
import { isOpen, state } from "./store.js";
import { Cause, OutageFacts, OutageTable } from "./outages.js";
import { clock, link, NodeLink, Prose, span, text, timeOfDay } from "./ui.js";
import { ticksOf } from "./charts.js";

const ROWS_MAX = 12;
/** How the history has booked a time -> the state that the band shows. */
const STATES = { start: "restoring", unknown: "unknown" };
const titles = () => ({ training: t("training"), stalled: t("stalled"), down: t("down"), restoring: t("restoring"), unknown: t("unknown") });

const seconds = (wall) => Date.parse(wall) / 1000;

/** What the band shows: the intervals, with each outage in its phases. Until an outage begins, its job trains. */
function partsOf(intervals, outages) {
  const phases = outages.flatMap(({ begin, phases }) => Object.entries(phases).map(([state, length]) => ({ state, begin, end: (begin += length) })));
  return [...intervals.map(({ begin, end, use }) => ({ begin, end, state: STATES[use] ?? "training" })), ...phases];
}

/** `range`: [from, to] in seconds since 1970, as the charts have it. */
export function JobTimeline({ job, intervals, outages, incidents, range: [from, to] }) {
  const [chosen, choose] = useState(null);
  const [, setWidth] = useState(innerWidth); // the number of ticks depends on it
  useEffect(() => {
    const resized = () => setWidth(innerWidth);
    addEventListener("resize", resized);
    return () => removeEventListener("resize", resized);
  }, []);
  const real = incidents.filter((incident) => incident.state !== "refuted" && (isOpen(incident) || seconds(incident.wall) > from));
  const share = (wall) => (100 * (Math.min(to, Math.max(from, wall)) - from)) / (to - from);
  const place = (begin, end) => ({ left: `${share(begin)}%`, width: `${share(end) - share(begin)}%` });
  /** A label that runs to the left in the right half, so that it stays inside. */
  const anchored = (wall) => (share(wall) < 60 ? { left: `${share(wall)}%` } : { right: `${100 - share(wall)}%` });
  /** A label that is shifted by the same share of its own width, so that it stays inside on a phone too. */
  const inside = (wall) => ({ left: `${share(wall)}%`, transform: `translateX(-${share(wall)}%)` });
  const parts = partsOf(intervals, outages).filter((part) => part.end > from);
  const nodes = [...new Set(real.map((incident) => text(incident.subject?.node)))];
  const restarts = job.marks.filter((mark) => mark.wall > from && mark.kind === "attempt");
  const shown = outages.find((outage) => outage.begin === chosen);
  const about = (outage) => `${clock(outage.begin)}, ${span(outage.seconds)}${outage.fault ? `: ${faultText(outage.fault, state.faults)}` : ""}`;
  return html`<section class="lanes" aria-labelledby="lanes"><h2 id="lanes">${t("Time line")}</h2>
    <div class="lane"><b>${t("state")}</b><div class="track band">
      ${parts.map((part, at) => html`<span key=${at} class=${`part p-${part.state}`} style=${place(part.begin, part.end)}></span>`)}
      ${outages.map((outage) => html`<button key=${outage.begin} class="outage" style=${place(outage.begin, outage.end)} title=${about(outage)} aria-label=${about(outage)}
        aria-pressed=${outage === shown} onClick=${() => choose(outage === shown ? null : outage.begin)}></button>`)}</div></div>
    ${restarts.length ? html`<div class="lane"><b>${t("actions")}</b><div class="track">${restarts.map((mark, at) => {
      const isCrowded = share(mark.wall) - share(restarts[at - 1]?.wall ?? -Infinity) < 12 && at > 0;
      const name = t("start {n}", { n: text(mark.text) });
      return html`<span key=${mark.wall} class=${`flag ${share(mark.wall) < 60 ? "" : "backward"}`} style=${anchored(mark.wall)} title=${`${clock(mark.wall)}: ${name}`}>${isCrowded ? "" : name}</span>`;
    })}</div></div>` : null}
    ${nodes.slice(0, ROWS_MAX).map((node) => html`<div key=${node} class="lane"><b>${node ? html`<${NodeLink} name=${node} />` : t("job")}</b><div>
      ${real.filter((incident) => text(incident.subject?.node) === node).slice(0, 4).map((incident) => html`<div key=${incident.incident} class="track">
        <span class=${`part thin p-${incident.response === "watch" ? "unknown" : outages.some((outage) => outage.incident === incident.incident) ? "down" : "stalled"}`}
          style=${place(seconds(incident.opened), isOpen(incident) ? to : seconds(incident.wall))}></span>
        <a class="label" style=${inside(seconds(incident.opened))} href=${link("incident", incident.incident)} title=${text(incident.fault)}>${faultText(incident.fault, state.faults)}</a></div>`)}</div></div>`)}
    ${nodes.length > ROWS_MAX ? html`<p class="soft">${t("{n} more not shown", { n: nodes.length - ROWS_MAX })}</p>` : null}
    <div class="lane" aria-hidden="true"><span class="soft">UTC</span><div class="track axis">${ticksOf(from, to).map(([wall, label]) =>
      html`<span key=${wall} style=${{ left: `${share(wall)}%` }}>${label}</span>`)}</div></div>
    <ul class="legend soft">${Object.entries(titles()).filter(([name]) => name !== "unknown").map(([name, title]) => html`<li key=${name}><span class=${`dot p-${name}`}></span>${title}</li>`)}</ul>
    ${shown ? html`<${Outage} outage=${shown} />` : html`<p class="soft">${outages.length
      ? t("Outages: {n}, {time} in all. Click one for its cause.", { n: outages.length, time: span(outages.reduce((sum, outage) => sum + outage.seconds, 0)) })
      : t("No outage in this time.")}</p>`}
    ${outages.length ? html`<${OutageTable} caption=${t("Outages")} outages=${outages.toReversed()} />` : null}</section>`;
}

function Outage({ outage }) {
  const explanation = state.incidents.get(outage.incident)?.explanation;
  return html`<div class="chosen" role="status"><h3>${clock(outage.begin)} – ${timeOfDay(outage.end)}</h3>
    <p>${outage.incident ? html`<${Cause} outage=${outage} /> <${Prose} text=${explanation} />` : t("No incident explains this. It may be an evaluation, a checkpoint or a restart by the scheduler.")}</p>
    <dl class="facts"><${OutageFacts} outage=${outage} /></dl></div>`;
}
