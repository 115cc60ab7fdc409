// What happened in an incident, in order, and where its seconds went.
import { html } from "./vendor/preact-htm.js";
import { t } from "./i18n.js";
import { OutageFacts } from "./outages.js";
import { actionText, Prose, span, text, timeOfDay } from "./ui.js";

/** Moves of slots that are named; a lost rack has many. */
const MOVES_MAX = 6;

const titles = () => ({
  suspected: t("Suspected"), confirmed: t("Confirmed"), resolved: t("Resolved"), refuted: t("Refuted"),
  "told": t("Notification queued"), restored: t("State restored from the snapshot"), first_step: t("First new step"),
  recovering: t("The job is starting"), ack: t("Acknowledged"), approve: t("Approved"), false_alarm: t("False alarm"),
  outage: t("Outage recorded"), restarted: t("Phases of the restart"), standstill: t("A job is down"), standstill_over: t("It is no longer down"),
});
const TONES = { suspected: "suspect", confirmed: "lost", standstill: "lost", resolved: "healthy", first_step: "healthy", refuted: "healthy" };

/** Whether a line says that a page ended without a target to take it. */
const reachedNoOne = (line) => line?.action === "page" && text(line.detail?.note).startsWith("no target handles");

/** One entry for an action and its outcome. */
function actionEntry(line, result) {
  const target = line.target || {};
  const title = `${actionText(line.action)} ${text(target.job || target.node)}`;
  if (line.refused) return { title, tone: "suspect", note: t("Not done: {why}", { why: text(line.refused) }) };
  if (reachedNoOne(result)) return { title: t("Notification queued"), tone: "silent" };
  const moves = [...new Set((target.replace || []).map((move) => `${move.from} → ${move.to || "?"}`))];
  const detail = result?.detail || {};
  const notes = [
    result ? t("{outcome} after {time}", { outcome: t(text(result.outcome)), time: span(result.t - line.t) }) : t("requested"),
    ...moves.slice(0, MOVES_MAX), moves.length > MOVES_MAX && "…", detail.step && `${t("step")} ${detail.step}`,
    detail.error || (!detail.status && detail.said),
  ];
  return { title, ordered: text(line.action), tone: result && result.outcome !== "done" ? "lost" : "maintenance", note: notes.filter(Boolean).join(" · ") };
}

function entries({ history = [], evidence = [] }) {
  if (!history.length) return [];
  const results = new Map(history.filter((line) => line.event === "action_result").map((line) => [line.decision_id, line]));
  const signal = evidence.find((piece) => piece.effect === "confirm" && piece.t <= history[0].t);
  const found = signal ? [{ t: signal.t, title: t("First signal"), tone: "suspect", note: text(signal.text) }] : [];
  let said = "";
  const restored = history.findLast((line) => line.event === "restored");
  for (const line of history) {
    if (line.event === "restored" && line !== restored) continue; // the last rank counts
    if (reachedNoOne(line)) found.push({ t: line.t, title: t("No one was notified"), tone: "suspect", note: text(line.detail.note) });
    else if (line.event === "action" || line.event === "refused") found.push({ t: line.t, ...actionEntry(line, results.get(line.decision_id)) });
    else if (line.event !== "action_result") {
      // An explanation grows at its end: only what is new is shown.
      const whole = text(line.explanation);
      const news = whole.startsWith(said) ? whole.slice(said.length).replace(/^; (re\w+: )?/, "") : whole;
      const voters = line.event === "confirmed" ? Object.keys(line.votes || {}).filter((name) => line.votes[name] === "faulty") : [];
      const who = text(line.who) || voters.join(", ");
      const note = [who && t("by {who}", { who }), news, text(line.reason)].filter(Boolean).join(" · ");
      found.push({ t: line.t, title: titles()[line.event] || t(text(line.event)), tone: TONES[line.event] || "silent", note });
      said = whole || said;
    }
  }
  return found.sort((a, b) => a.t - b.t);
}

function Durations({ incident: { detection, outages = [] } }) {
  const parts = Object.entries(detection || {}).filter(([part, length]) => part !== "total" && length > 0);
  return html`${detection ? html`<dl class="facts"><div><dt>${t("detection time")}</dt><dd>${span(detection.total)}</dd>
      <dd class="parts">${parts.map(([part, length]) => `${t(part)} ${span(length)}`).join(" + ")}</dd></div></dl>` : null}
    ${outages.map((outage, at) => html`<dl key=${at} class="facts outage-facts"><${OutageFacts} outage=${outage} /></dl>`)}`;
}

export function Timeline({ incident }) {
  const lines = entries(incident);
  const first = incident.history?.[0];
  const offset = (seconds) => (seconds < 120 ? `${seconds.toFixed(2)} s` : span(seconds));
  return html`<${Durations} incident=${incident} />
    <ol class="timeline">${lines.map((line, place) => html`<li key=${place} data-ordered=${line.ordered}>
      <span class="when"><time>${timeOfDay(Date.parse(first.wall) / 1000 + line.t - first.t)}</time><span>+${offset(line.t - lines[0].t)}</span></span>
      <span class=${`dot d-${line.tone}`}></span><div><b>${line.title}</b> <span class="because"><${Prose} text=${line.note} /></span></div></li>`)}</ol>`;
}
