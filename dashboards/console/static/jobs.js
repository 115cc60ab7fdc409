// The list of jobs, and one job with loss, steps, starts, snapshots and slots.
import { html, useRef, useState } from "./vendor/preact-htm.js";
import { faultText, t } from "./i18n.js";
import { ask, isOpen, state, useTopics } from "./store.js";
import { Decide, Line, Maintenance, sorted } from "./incidents.js";
import { ago, Chip, DAY_SECONDS, Empty, figure, LETTERS, link, percent, Prose, Range, since, span, Table, text, Tile, useAnswer, Wait, When } from "./ui.js";
import { incidentMarks, MarkLegend, Plot, WorkMap } from "./charts.js";
import { JobTimeline } from "./jobtimeline.js";
import { Why } from "./why.js";

const EVERY_MS = 2000;
/** The time line comes from files, and is read less often. */
const INTERVALS_MS = 5000;
/** As in `outrider.base.rank_environment`: the second start of a job begins with attempt 1001. */
const ATTEMPTS_IN_START = 1000;

function attemptText(attempt) {
  const start = Math.ceil(attempt / ATTEMPTS_IN_START);
  return start > 1 ? `${attempt - (start - 1) * ATTEMPTS_IN_START} (${t("start {n}", { n: start })})` : text(attempt);
}
const NODES_MAX = 200;
/** Jobs on the first page. */
const FIRST_JOBS = 6;
const MOODS = { healthy: "good", degraded: "warn", failing: "bad" };
const STATES = ["standing", "restarting", "failed", "unknown", "queued", "suspended", "running", "ended"];

const stepTime = (job) => (job.standing ? t("no steps") : job.step_s === null ? t("unknown") : span(job.step_s));
const age = (job) => (job.began ? span(Date.now() / 1000 - job.began) : t("unknown"));
/** Whether an incident is about this job, and not about another of its name. */
const isAbout = (incident, job) => (incident.extra?.job_keys ? Boolean(incident.subject?.job) && incident.extra.job_keys.includes(job.key) : incident.subject?.job === job.job);
/** The confirmed faults of a job that call for an operator, although it may still make steps. */
const faultsOf = (job) => [...state.incidents.values()].filter((incident) => isAbout(incident, job) && ["confirmed", "acting"].includes(incident.state) && ["page", "restart"].includes(incident.response));
const isFaulty = (job) => job.state === "running" && faultsOf(job).length > 0;
const urgency = (job) => STATES.indexOf(job.state) - isFaulty(job) / 2;
const JobState = ({ job }) => (isFaulty(job)
  ? html`<span class="chip s-fault">${t(text(job.lifecycle))}</span>${faultsOf(job).slice(0, 1).map((incident) => html`<a href=${link("incident", incident.incident)}>${faultText(incident.fault, state.faults)}</a>`)}`
  : html`<${Chip} state=${job.lifecycle} />${job.state === "running" && job.phase && job.phase !== "train" ? t(text(job.phase)) : ""}`);
const Standing = ({ job }) => (job.standing ? html`<p class="bad standing" role="status"><${Prose} text=${job.standing} /></p>`
  : job.condition && job.state !== "ended" ? html`<p role="status">${text(job.job)}: <${Prose} text=${job.condition} /></p>` : null);

export function JobsPage() {
  useTopics("status");
  const [jobs, error] = useAnswer(() => ask("/console/api/jobs"), "jobs", EVERY_MS);
  if (!jobs) return html`<h1>${t("Jobs")}</h1><${Wait} error=${error} />`;
  return html`<h1>${t("Jobs")}</h1>${error ? html`<p class="bad" role="alert">${error}</p>` : null}<${JobTable} jobs=${jobs} others=${state.status.other_jobs} />`;
}

/** A job that only its scheduler knows. It has no page. */
const listedRow = (job) => [text(job.name), html`<${Chip} state=${job.lifecycle} />${t("no ranks found")}`, ...Array(7).fill(t("unknown")), text(job.nodes.length)];

/** Jobs, those that need attention first. */
function JobTable({ jobs, others = [], limit = Infinity, isExplained = () => true }) {
  useTopics("incidents");
  const shown = [...jobs].sort((a, b) => urgency(a) - urgency(b) || text(a.job).localeCompare(text(b.job))).slice(0, limit);
  const rows = shown.map((job) => [
    job.job ? html`<a href=${link("job", job.job)}>${text(job.sweep || job.job)}</a>` : text(job.sweep), html`<${JobState} job=${job} />`,
    age(job), percent(job.goodput), job.step === null ? t("unknown") : text(job.step), figure(job.loss), stepTime(job), attemptText(job.attempt), text(job.ranks), text(job.nodes),
  ]).concat(others.map(listedRow));
  return html`${shown.filter(isExplained).map((job) => html`<${Standing} key=${job.job} job=${job} />`)}
    <${Table} caption=${t("Jobs")} heads=${[t("job"), t("state"), t("age"), t("goodput"), t("step"), t("loss"), t("step time"), t("attempt"), t("ranks"), t("nodes")]} isCompact rows=${rows} empty=${t("No job is seen. A job appears here when it starts on a node with an agent:")} command="outrider run --nproc-per-node 8 train.py" />
    ${jobs.length > limit ? html`<p><a href="#/jobs">${t("{n} more not shown", { n: jobs.length - limit })}</a></p>` : null}`;
}

export const brokenNodes = () => state.letters.filter((letter) => ["lost", "quarantined"].includes(LETTERS[letter])).length;

/** The first question: is training running, and how many GPUs are idle? */
export function Training() {
  useTopics("status", "incidents", "states");
  const [jobs] = useAnswer(() => ask("/console/api/jobs"), "jobs", EVERY_MS);
  const now = state.status.training;
  if (!now) return null;
  const health = state.status.health?.state;
  const stalled = (jobs || []).filter((job) => job.state === "running" && job.lifecycle === "stalled").length;
  const faulty = (jobs || []).filter(isFaulty).length;
  const broken = brokenNodes();
  const mood = MOODS[health] || "soft";
  const problem = state.status.health?.problems?.find((found) => !["jobs", "incidents"].includes(found.check));
  const monitoring = problem?.state ?? (health && "healthy");
  const alarm = health === "failing" ? "bad" : "warn";
  const verdict = { healthy: t("healthy"), degraded: t("degraded"), failing: t("failing") }[monitoring];
  const reason = problem?.text;
  // The first four are always shown: [id, title, number, its colour unless it is 0].
  const tiles = [
    ["health", t("monitoring"), verdict || t("unknown"), MOODS[monitoring] || "soft"], ["gpus-running", t("GPUs that train"), now.gpus_running], ["gpus-idle", t("idle GPUs of jobs"), now.gpus_idle, alarm],
    ["jobs-running", t("running jobs"), now.jobs_running], ["jobs-down", t("jobs that are down"), now.jobs_idle, alarm], ["jobs-stalled", t("jobs without steps"), stalled, "warn"],
    ["jobs-faulty", t("jobs with a fault"), faulty, "warn"], ["jobs-unheard", t("jobs not heard"), now.jobs_unknown, "warn"],
    ["nodes-broken", t("nodes out of service"), broken, "warn"],
  ].filter(([, , count], at) => at < 4 || count);
  return html`<section class=${`training t-${mood}`} aria-label=${t("Training")}><dl class="numbers">${tiles.map(([id, title, count, colour]) =>
    html`<div key=${id}><dt>${title}</dt><dd id=${id} class=${(count && colour) || ""}>${count.toLocaleString("en")}</dd>${
      id === "health" && reason ? html`<dd class="reason">${text(reason)}</dd>` : null}</div>`)}</dl>
    ${jobs?.length ? html`<${JobTable} jobs=${jobs} limit=${FIRST_JOBS} isExplained=${(job) => job.state === "restarting" || !job.standing} />` : null}</section>`;
}

/** Fetches a job's history; later calls only fetch new points. */
function follower(name) {
  const held = { points: [], next: 0, shed: 0, base: "" };
  return async () => {
    const update = await ask(`/console/api/job?name=${encodeURIComponent(name)}&after=${held.next}`);
    const fresh = held.base !== state.base || update.shed !== held.shed || update.next < held.next;
    if (fresh && held.next) {
      Object.assign(held, { points: [], next: 0, shed: update.shed, base: state.base });
      const whole = await ask(`/console/api/job?name=${encodeURIComponent(name)}`);
      Object.assign(held, { points: whole.points, next: whole.next, shed: whole.shed });
      return { ...whole, points: held.points };
    }
    held.points = held.next ? [...held.points, ...update.points] : update.points;
    Object.assign(held, { next: update.next, shed: update.shed, base: state.base });
    return { ...update, points: held.points };
  };
}

export function JobPage({ name }) {
  useTopics("incidents", "states", "status");
  const get = useRef(null);
  if (!get.current || get.current.name !== name) get.current = { name, ask: follower(name) };
  const [job, error] = useAnswer(() => get.current.ask(), name, EVERY_MS);
  const [length, setLength] = useState(DAY_SECONDS);
  const [time, intervalsError] = useAnswer(() => ask(`/console/api/intervals?name=${encodeURIComponent(name)}&since=${since(length)}`), `${name} ${length}`, INTERVALS_MS);
  if (!job) return html`<p class="crumb"><a href="#/jobs">${t("Jobs")}</a> › ${name}</p><h1>${name}</h1><${Wait} error=${error} />`;
  const facts = [
    [t("phase"), t(text(job.phase) || "unknown")], [t("step"), job.step === null ? t("unknown") : job.step], [t("loss"), figure(job.loss)],
    [t("step time"), stepTime(job)], [t("attempt"), attemptText(job.attempt)], [t("ranks"), job.ranks],
    [t("last step"), job.wall ? ago(job.wall) : t("unknown")], [t("age"), age(job)], [t("goodput"), percent(job.goodput)],
    ...(job.saving ? [[t("overhead of saving"), percent(job.saving.overhead)],
      [t("steps lost with a rank"), job.saving.rank_risk_steps ?? t("unknown")], [t("steps lost with a node"), job.saving.node_risk_steps ?? t("unknown")]] : []),
  ];
  const about = sorted([...state.incidents.values()].filter((incident) => concerns(incident, job)));
  const range = rangeOf(job, time?.intervals || [], since(length));
  return html`<p class="crumb"><a href="#/jobs">${t("Jobs")}</a> › ${text(job.job)}</p><h1><${Chip} state=${job.lifecycle} /> ${t("Job")} ${text(job.job)}</h1>
    ${error ? html`<p class="bad" role="alert">${error}</p>` : null}
    <${Standing} job=${job} />
    <dl class="facts">${facts.map(([title, value]) => html`<div key=${title}><dt>${title}</dt><dd>${text(value)}</dd></div>`)}</dl>
    <div class="buttons"><${Maintenance} what="job" names=${[job.job, job.key]} />
      <${Decide} id="restart" title=${t("Restart")} path="/v1/restart" body=${{ job: text(job.key || job.job) }}
        what=${t("Ends all {n} ranks of {name} and starts them again. Ranks with the SDK save their last step first; others lose the work since their last checkpoint.", { n: job.ranks, name: text(job.job) })} /></div>
    <${Why} key=${name} job=${job} />
    <div class="tools"><${Range} value=${length} set=${setLength} /></div>
    ${intervalsError ? html`<${Wait} error=${`${t("Time line")}: ${intervalsError}`} />` : null}
    ${time?.intervals.length ? html`<${JobTimeline} job=${job} ...${time} incidents=${about} range=${range} />` : null}
    <${Curves} job=${job} incidents=${about.filter((incident) => incident.response === "restart")} range=${range} />
    <section aria-labelledby="work"><h2 id="work">${t("Who works, who waits")}</h2>${job.work.length
      ? html`<${WorkMap} columns=${job.work.map(([wall, step, seconds, ranks]) => ({ wall, step, seconds, ranks }))} ranksARow=${job.ranks_a_row} slots=${job.slots} range=${range} />`
      : html`<${Empty} why=${t("The ranks do not report the time of their own work. Add to the training step:")} command="step.report(compute_s=seconds)" />`}</section>
    ${about.length ? html`<section aria-labelledby="about"><h2 id="about">${t("Incidents")}</h2><ul class="lines">${about.slice(0, 10).map((incident) => html`<${Line} key=${incident.incident} incident=${incident} />`)}</ul></section>` : null}
    <section aria-labelledby="snapshots"><h2 id="snapshots">${t("Snapshots and restarts")}</h2><${Marks} marks=${job.marks} /></section>
    <section aria-labelledby="slots"><h2 id="slots">${t("Slots")}</h2><${Slots} slots=${job.slots} /></section>`;
}

/** [from, to] of all of a job's charts: what is known of it since a time. */
function rangeOf(job, intervals, earliest) {
  const firsts = [intervals[0]?.begin, job.points[0]?.[0]].filter(Boolean);
  const lasts = [intervals.at(-1)?.end, job.points.at(-1)?.[0], job.marks.at(-1)?.wall].filter(Boolean);
  const from = Math.max(earliest, Math.min(...firsts, Date.now() / 1000));
  return [from, Math.max(from + 10, ...lasts)];
}

function Curves({ job, incidents, range }) {
  if (!job.points.length) return html`<${Empty} why=${t("No step was reported. Jobs report steps with the SDK, or when started by:")} command="outrider run" />`;
  const kindOf = (mark) => (mark.kind === "attempt" ? "start" : mark.text === "committed" && mark.cause !== "periodic" && "snapshot");
  const marks = [...job.marks.filter(kindOf).map((mark) => ({ wall: mark.wall, kind: kindOf(mark) })), ...incidentMarks(incidents)];
  const times = job.points.map(([wall]) => wall);
  const curve = (label, column) => [{ label, times, values: job.points.map((point) => point[column]) }];
  return html`<div class="stacked"><${Plot} title=${t("Loss")} series=${curve(t("loss"), 2)} marks=${marks} range=${range} />
    <${Plot} title=${t("Step time, seconds")} series=${curve(t("step time"), 3)} marks=${marks} range=${range} zero=${true} />
    <${Plot} title=${t("Steps")} series=${curve(t("step"), 1)} marks=${marks} range=${range} /></div><${MarkLegend} />`;
}

function concerns(incident, job) {
  const subject = incident.subject || {};
  if (isAbout(incident, job) || (incident.extra?.job_keys ?? incident.extra?.jobs)?.includes(job.key) || job.job in (incident.standstills || {}) || (incident.restarts && job.job in incident.restarts)) return true;
  return isOpen(incident) && subject.node !== undefined && job.slots.some(([node]) => node === subject.node);
}

const Marks = ({ marks }) => html`<${Table} caption=${t("Snapshots and restarts")} heads=${[t("when"), t("what"), t("step"), t("detail")]}
  rows=${[...marks].reverse().map((mark) => [html`<${When} wall=${mark.wall} />`, mark.kind === "attempt" ? `${t("attempt")} ${attemptText(mark.text)}` : `${t(text(mark.kind))} ${t(text(mark.text))}`,
    text(mark.step), [text(mark.cause), mark.rank === null ? "" : `${t("rank")} ${mark.rank}`, mark.count > 1 ? t("reported {n} times", { n: mark.count }) : ""].filter(Boolean).join(" · ")])} />`;

function Slots({ slots }) {
  const nodes = new Map();
  slots.forEach(([node], rank) => nodes.has(node) ? nodes.get(node).push(rank) : nodes.set(node, [rank]));
  if (!nodes.size) return html`<p class="soft">${t("the job has not reported its ranks")}</p>`;
  const letters = new Map(state.fleet.nodes.map((name, at) => [name, state.letters[at]]));
  return html`<div class="tiles">${[...nodes].slice(0, NODES_MAX).map(([node, held]) =>
    html`<${Tile} key=${node} name=${node} letter=${letters.get(node)} note=${`${t("ranks")} ${runs(held)}`} />`)}</div>
    ${nodes.size > NODES_MAX ? html`<p class="soft">${t("{n} more not shown", { n: nodes.size - NODES_MAX })}</p>` : null}`;
}

/** `0-7, 9` for a sorted list of numbers. */
export function runs(numbers) {
  const parts = [];
  for (let at = 0; at < numbers.length; ) {
    let end = at;
    while (end + 1 < numbers.length && numbers[end + 1] === numbers[end] + 1) end += 1;
    parts.push(end > at ? `${numbers[at]}-${numbers[end]}` : `${numbers[at]}`);
    at = end + 1;
  }
  return parts.join(", ");
}
