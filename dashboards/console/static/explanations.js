// Sentences that explain an incident: what happens next, and what speaks against it.
import { current, t } from "./i18n.js";
import { state } from "./store.js";
import { actionText, clock, isFalseAlarm, text } from "./ui.js";

/** Repairs in the words of `outrider explain`. */
const REPAIRS = {
  reset_gpu: "reset the GPU", reboot_node: "reboot the node", replace_part: "replace the faulty part",
  check_link: "check cable, transceiver, slot and port", fix_app: "fix the program", fix_data: "fix the data or its loader",
  fix_storage: "fix the storage", investigate: "find the cause first",
};

/** Actions in the order in which they are carried out. */
const STEPS = ["snapshot", "quarantine", "drain", "restart", "agent_restart", "page", "repair", "release"];

export const votesOf = (incident) => Object.entries(incident.votes || {}).map(([name, verdict]) => [text(name), text(verdict)]);

/** The latest state of each action: requested, refused, done, failed or timed out. */
export function actionStates(history) {
  const states = new Map();
  for (const line of history || []) {
    if (line.event === "action") states.set(line.action, { state: line.dry_run ? "dry run" : "requested", line });
    if (line.event === "refused") states.set(line.action, { state: "refused", line });
    if (line.event === "action_result") states.set(line.action, { state: text(line.outcome).replace("_", " "), line });
  }
  return [...states].sort(([a], [b]) => STEPS.indexOf(a) - STEPS.indexOf(b));
}

/** Whether the incident waits for an operator's approval. */
export function waitsForApproval(incident, history) {
  if (incident.approved) return false;
  if (Object.hasOwn(state.status.waiting || {}, incident.incident)) return true;
  if (!["confirmed", "acting"].includes(incident.state)) return false;
  return actionStates(history).some(([, last]) => last.state === "refused" && last.line.refusal_kind === "advise");
}

/** Until when an approval can be given, and what happens without one. */
export function deadlineText({ until, default: then }) {
  if (!until) return t("There is no deadline.");
  const time = clock(until);
  return then === "act" ? t("Without an answer by {time}, the actions are carried out.", { time }) : t("Without an answer by {time}, nothing is done.", { time });
}

/** The repair that a fault needs as a sentence; empty: none. */
export const repairText = (repair) => (repair && repair !== "none" ? t("Repair needed: {repair}.", { repair: (current() === "en" && REPAIRS[repair]) || t(repair) }) : "");

/** Whether a node is quarantined or drained by Outrider. */
export const isOutOfService = (node) => (state.status.quarantined || []).includes(node) || Object.hasOwn(state.status.out_of_service || {}, node);

/** A node's row in the node controller's table; undefined: it is simply in service. */
export const nodeCondition = (node) => (Object.hasOwn(state.status.node_states || {}, node) ? state.status.node_states[node] : undefined);

/** What happens next: sentences, the most important first. */
export function nextSteps(incident, history) {
  const lines = [];
  const actions = actionStates(history);
  const refusal = actions.find(([, last]) => last.state === "refused")?.[1].line;
  const refused = actions.filter(([, last]) => last.state === "refused").map(([action]) => actionText(action));
  const running = actions.filter(([, last]) => last.state === "requested").map(([action]) => actionText(action));
  const failed = actions.filter(([, last]) => ["failed", "timed out"].includes(last.state)).map(([action]) => actionText(action));
  if (state.status.paused) lines.push(t("An operator has paused all actions. Nothing is done until they are resumed."));
  switch (incident.state) {
    case "suspected": {
      const faulty = votesOf(incident).filter(([, verdict]) => verdict === "faulty").length;
      const all = Object.keys(state.status.witnesses || {}).length;
      lines.push(t("Waiting for a majority: {faulty} of {all} witnesses vote faulty. No action is taken before that.", { faulty, all: all || "?" }));
      lines.push(t("If the signs disappear, the incident is refuted, and early copies of the job's state are dropped."));
      break;
    }
    case "confirmed":
    case "acting":
      if (waitsForApproval(incident, history)) {
        const approval = (state.status.waiting || {})[incident.incident];
        lines.push(t("Waiting for an operator's approval: {actions}.", { actions: refused.join(", ") }));
        if (approval) lines.push(deadlineText(approval));
      }
      if (refusal?.refusal_kind === "observe") lines.push(t("No action: this site is in mode observe. It would have done: {actions}.", { actions: refused.join(", ") }));
      else if (refusal && refusal.refusal_kind !== "advise") lines.push(t("Not done: {why}", { why: text(refusal.refused) }));
      if (running.length) lines.push(t("In progress: {actions}.", { actions: running.join(", ") }));
      if (failed.length) lines.push(t("Failed: {actions}. An operator must check.", { actions: failed.join(", ") }));
      if (!actions.length && incident.response === "page") lines.push(t("A notification only; the job is not touched."));
      if (!actions.length && ["watch", "ignore"].includes(incident.response)) lines.push(t("Recorded only; operators are not notified."));
      break;
    case "recovering":
      lines.push(t("The job is restarting from the newest complete snapshot. The incident ends when it makes steps again."));
      break;
    case "resolved":
      lines.push(t("Resolved."));
      break;
    case "refuted":
      lines.push(t("Refuted; no action was taken on any job."));
      break;
    default:
      lines.push(t("unknown"));
  }
  const node = incident.subject && incident.subject.node;
  if (node && isOutOfService(node))
    lines.push(t("{node} stays in quarantine until an operator releases it.", { node }));
  else if (nodeCondition(node)?.advice) lines.push(`${node} ${t("is broken")}: ${nodeCondition(node).advice}.`);
  if (incident.extra && incident.extra.approval) lines.push(t("Approval: {what}", { what: text(incident.extra.approval) }));
  const wasTakenOut = actions.some(([action, last]) => ["quarantine", "drain"].includes(action) && last.state === "done");
  const isReleased = wasTakenOut && incident.state === "resolved" && !isOutOfService(node);
  if (incident.state !== "refuted" && !isFalseAlarm(incident) && !isReleased && repairText(incident.repair)) lines.push(repairText(incident.repair));
  return lines;
}

/** Evidence and votes against the incident. */
export function counterEvidence(incident) {
  const lines = [];
  for (const piece of incident.evidence || []) if (piece.effect === "veto") lines.push(text(piece.text));
  for (const [name, verdict] of votesOf(incident)) {
    if (verdict === "clear") lines.push(t("{witness} votes clear: it sees no fault.", { witness: name }));
    if (verdict === "abstain") lines.push(t("{witness} abstains: it cannot judge.", { witness: name }));
  }
  const layers = incident.layers || [];
  if (layers.length === 1 && incident.state === "suspected") lines.push(t("Only one layer ({layer}) reports it so far; a second one must confirm.", { layer: t(layers[0]) }));
  return lines;
}
