// A job's time line: a band of its states, a row for each node with a fault, and the details of an outage.
import { html, useEffect, useState } from "./vendor/preact-htm.js";
import { faultText, t } from "./i18n.js";
import { ask, isOpen, state } from "./store.js";
import { Durations } from "./timeline.js";
import { clock, figure, link, NodeLink, Prose, span, stopsWork, Table, text, timeOfDay, useAnswer } from "./ui.js";
import { ticksOf } from "./charts.js";

const ROWS_MAX = 12;
/** How the history has booked a time -> the state that the band shows. */
const STATES = { train: "training", redo: "training", start: "restoring", pause: "stalled", restart: "down", unknown: "unknown" };
const titles = () => ({ training: t("training"), stalled: t("stalled"), down: t("down"), restoring: t("restoring"), unknown: t("unknown") });

const seconds = (wall) => Date.parse(wall) / 1000;

/** The states of one interval. The start of the next attempt divides a restart. */
function states({ begin, end, use }, marks, isDownNow) {
  if (use !== "restart") return [{ begin, end, state: use === "pause" && isDownNow ? "down" : STATES[use] }];
  const started = marks.findLast((mark) => mark.kind === "attempt" && mark.wall > begin && mark.wall < end)?.wall ?? end;
  return [{ begin, end: started, state: "down" }, { begin: started, end, state: "restoring" }].filter((part) => part.end > part.begin);
}

/** The times without steps, each with the cause that the report has for it, and the time of the steps that were repeated after it. */
function outagesOf(intervals, stepSeconds) {
  const found = [];
  for (const { begin, end, use, gpus, cause } of intervals) {
    const last = found.at(-1);
    const isNext = last && begin - last.end - last.repeated < 0.01;
    if (use === "redo" && isNext) last.repeated += end - begin;
    else if (use === "restart" || use === "pause") {
      if (isNext && !last.repeated) Object.assign(last, { end, cause: cause ?? last.cause });
      else found.push({ begin, end, gpus, cause, repeated: 0 });
    }
  }
  return found.map((outage) => {
    // The history counts from the last finished step, but the job trained on until a fault in the next one.
    const lead = outage.cause && stopsWork(outage.cause) ? seconds(outage.cause.opened) - outage.begin : 0;
    const interrupted = lead > 0 && lead <= stepSeconds ? lead : 0;
    return { ...outage, id: outage.begin, begin: outage.begin + interrupted, interrupted };
  });
}

/** The intervals, with each interrupted step as training. */
function withInterruptedSteps(intervals, outages) {
  return intervals.flatMap((interval) => {
    const outage = outages.find(({ begin }) => begin > interval.begin && begin <= interval.end);
    return outage?.interrupted ? [{ ...interval, end: outage.begin, use: "train" }, { ...interval, begin: outage.begin }] : [interval];
  });
}

/** `range`: [from, to] in seconds since 1970, as the charts have it. */
export function JobTimeline({ job, intervals, incidents, range: [from, to] }) {
  const [chosen, choose] = useState(null);
  const [, setWidth] = useState(innerWidth); // the number of ticks depends on it
  useEffect(() => {
    const resized = () => setWidth(innerWidth);
    addEventListener("resize", resized);
    return () => removeEventListener("resize", resized);
  }, []);
  const real = incidents.filter((incident) => incident.state !== "refuted" && (isOpen(incident) || seconds(incident.wall) > from));
  const outages = outagesOf(intervals, job.step_s ?? job.points.at(-1)?.[3] ?? 0).filter((outage) => outage.end > from);
  const share = (wall) => (100 * (Math.min(to, Math.max(from, wall)) - from)) / (to - from);
  const place = (begin, end) => ({ left: `${share(begin)}%`, width: `${share(end) - share(begin)}%` });
  /** A label that runs to the left in the right half, so that it stays inside. */
  const anchored = (wall) => (share(wall) < 60 ? { left: `${share(wall)}%` } : { right: `${100 - share(wall)}%` });
  /** A label that is shifted by the same share of its own width, so that it stays inside on a phone too. */
  const inside = (wall) => ({ left: `${share(wall)}%`, transform: `translateX(-${share(wall)}%)` });
  const parts = withInterruptedSteps(intervals, outages).flatMap((interval, at, all) => states(interval, job.marks, Boolean(job.standing) && at === all.length - 1)).filter((part) => part.end > from);
  const nodes = [...new Set(real.map((incident) => text(incident.subject?.node)))];
  const restarts = job.marks.filter((mark) => mark.wall > from && mark.kind === "attempt");
  const shown = outages.find((outage) => outage.id === chosen);
  const about = (outage) => `${clock(outage.begin)}, ${span(outage.end - outage.begin)}${outage.cause ? `: ${faultText(outage.cause.fault, state.faults)}` : ""}`;
  return html`<section class="lanes" aria-labelledby="lanes"><h2 id="lanes">${t("Time line")}</h2>
    <div class="lane"><b>${t("state")}</b><div class="track band">
      ${parts.map((part) => html`<span key=${`${part.begin} ${part.state}`} class=${`part p-${part.state}`} style=${place(part.begin, part.end)}></span>`)}
      ${outages.map((outage) => html`<button key=${outage.id} class="outage" style=${place(outage.begin, outage.end)} title=${about(outage)} aria-label=${about(outage)}
        aria-pressed=${outage === shown} onClick=${() => choose(outage === shown ? null : outage.id)}></button>`)}</div></div>
    ${restarts.length ? html`<div class="lane"><b>${t("actions")}</b><div class="track">${restarts.map((mark, at) => {
      const isCrowded = share(mark.wall) - share(restarts[at - 1]?.wall ?? -Infinity) < 12 && at > 0;
      const name = t("start {n}", { n: text(mark.text) });
      return html`<span key=${mark.wall} class=${`flag ${share(mark.wall) < 60 ? "" : "backward"}`} style=${anchored(mark.wall)} title=${`${clock(mark.wall)}: ${name}`}>${isCrowded ? "" : name}</span>`;
    })}</div></div>` : null}
    ${nodes.slice(0, ROWS_MAX).map((node) => html`<div key=${node} class="lane"><b>${node ? html`<${NodeLink} name=${node} />` : t("job")}</b><div>
      ${real.filter((incident) => text(incident.subject?.node) === node).slice(0, 4).map((incident) => html`<div key=${incident.incident} class="track">
        <span class=${`part thin p-${incident.response === "watch" ? "unknown" : outages.some((outage) => outage.cause?.incident === incident.incident) ? "down" : "stalled"}`}
          style=${place(seconds(incident.opened), isOpen(incident) ? to : seconds(incident.wall))}></span>
        <a class="label" style=${inside(seconds(incident.opened))} href=${link("incident", incident.incident)} title=${text(incident.fault)}>${faultText(incident.fault, state.faults)}</a></div>`)}</div></div>`)}
    ${nodes.length > ROWS_MAX ? html`<p class="soft">${t("{n} more not shown", { n: nodes.length - ROWS_MAX })}</p>` : null}
    <div class="lane" aria-hidden="true"><span class="soft">UTC</span><div class="track axis">${ticksOf(from, to).map(([wall, label]) =>
      html`<span key=${wall} style=${{ left: `${share(wall)}%` }}>${label}</span>`)}</div></div>
    <ul class="legend soft">${Object.entries(titles()).filter(([name]) => name !== "unknown").map(([name, title]) => html`<li key=${name}><span class=${`dot p-${name}`}></span>${title}</li>`)}</ul>
    ${shown ? html`<${Outage} outage=${shown} />` : html`<p class="soft">${outages.length
      ? t("Outages: {n}, {time} in all. Click one for its cause.", { n: outages.length, time: span(outages.reduce((sum, { begin, end }) => sum + end - begin, 0)) })
      : t("No outage in this time.")}</p>`}
    ${outages.length ? html`<${Table} caption=${t("Outages")} heads=${[t("when"), t("cause"), t("node"), t("without steps"), t("steps repeated"), t("GPU-hours lost")]}
      isCompact rows=${outages.toReversed().map(rowOf)} />` : null}</section>`;
}

const gpuHours = ({ begin, end, gpus, interrupted, repeated }) => figure((gpus * (end - begin + interrupted + repeated)) / 3600, 3);

function rowOf(outage) {
  const { cause } = outage;
  return [clock(outage.begin), cause ? html`<a href=${link("incident", cause.incident)}>${faultText(cause.fault, state.faults)}</a>` : t("unknown"),
    cause?.subject?.node ? html`<${NodeLink} name=${cause.subject.node} />` : "", span(outage.end - outage.begin), outage.repeated ? span(outage.repeated) : t("none"), gpuHours(outage)];
}

function Outage({ outage }) {
  const { begin, end, interrupted, repeated, cause } = outage;
  const name = cause?.incident;
  const [incident] = useAnswer(() => (name ? ask(`/v1/incidents/${encodeURIComponent(name)}`) : Promise.resolve(null)), `${name} ${cause?.wall}`);
  const facts = [[t("without steps"), span(end - begin)], ...(interrupted ? [[t("interrupted step"), span(interrupted)]] : []),
    [t("steps repeated"), repeated ? span(repeated) : t("none")], [t("GPU-hours lost"), gpuHours(outage)]];
  return html`<div class="chosen" role="status"><h3>${clock(begin)} – ${timeOfDay(end)}</h3>
    ${name ? html`<p><a href=${link("incident", name)}>${faultText(cause.fault, state.faults)}</a> <${Prose} text=${cause.explanation} /></p>`
      : html`<p>${t("No incident explains this. It may be an evaluation, a checkpoint or a restart by the scheduler.")}</p>`}
    <dl class="facts">${facts.map(([title, value]) => html`<div key=${title}><dt>${title}</dt><dd>${value}</dd></div>`)}</dl>
    ${name && incident?.incident === name ? html`<${Durations} incident=${{ ...incident, recovery: null }} />` : null}</div>`;
}
