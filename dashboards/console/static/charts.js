// Charts: curves over time with marks, and the heat map of the ranks' work.
import { html, useEffect, useRef, useState } from "./vendor/preact-htm.js";
import { t } from "./i18n.js";
import { listen } from "./store.js";
import { clock, figure, link, NodeLink, span, timeOfDay } from "./ui.js";

const HEIGHT = 200;
/** Of charts that stand one above the other. */
const LOW_HEIGHT = 130;
const GAP_SECONDS = 30;
/** Distances of the time axis's labels, seconds. */
const TICKS = [5, 10, 20, 30, 60, 120, 180, 300, 600, 1200, 1800, ...[1, 2, 3, 6, 12, 24, 48, 96, 168, 336, 720].map((hours) => hours * 3600)];
/** Lines of several series; they can be seen on both backgrounds. */
const PALETTE = ["#3b82d6", "#e08a1e", "#2fa36b", "#d6455d", "#9467d6", "#1ea7b5", "#b0823c", "#d465b5"];
/** Kind of a mark -> its colour and dashes. */
const MARKS = { incident: ["--c-lost", []], start: ["--c-recovering", [7, 4]], snapshot: ["--soft", [2, 3]] };
/** Work that differs from the median by this part has the full colour. */
const FULL = 0.15;
/** Room beside the time axis, pixels; the same as `.lane` has, so that all of a job's times line up. */
const LEFT = 72;
const RIGHT = 30;
const BELOW = 20;

/** [time, label] of a time axis as wide as the page. */
export function ticksOf(from, to) {
  const count = Math.max(2, Math.min(1500, innerWidth) / 130);
  const step = TICKS.find((seconds) => (to - from) / seconds <= count) || TICKS.at(-1);
  const first = Math.ceil(from / step);
  return Array.from({ length: Math.floor(to / step) - first + 1 }, (_, at) => (first + at) * step).map((wall) => [wall, tickLabel(wall, to - from)]);
}

const tickLabel = (wall, length) => (length > 86400 ? clock(wall).slice(0, 11) : timeOfDay(wall));

const ink = (name) => getComputedStyle(document.documentElement).getPropertyValue(name).trim();

/** Calls `draw` at first, and whenever the element's width, the theme or one of `keys` changes. */
function useDrawing(place, draw, keys) {
  useEffect(() => {
    let width = -1;
    const box = place.current;
    const resized = () => width !== box.clientWidth && ((width = box.clientWidth), draw());
    resized();
    const watch = new ResizeObserver(() => requestAnimationFrame(() => place.current && resized()));
    watch.observe(box);
    const dark = matchMedia("(prefers-color-scheme: dark)");
    dark.addEventListener("change", draw);
    const stop = listen((topic) => topic === "theme" && draw());
    return () => (watch.disconnect(), dark.removeEventListener("change", draw), stop());
  }, keys);
}

/** Curves. `series`: [{ label, times, values }]; `marks`: [{ wall, kind }]; `zero`: the axis begins there; `counts`: values hold until the next;
 * `range`: [from, to] of a time axis that is shared with other charts. */
export function Plot({ title, series, marks = [], zero, counts, range }) {
  const place = useRef();
  const held = useRef({}).current;
  Object.assign(held, { marks, counts, range, data: uPlot.join(series.map(counts ? ({ times, values }) => [times, values] : withGaps)) });
  useDrawing(place, () => {
    held.plot?.destroy();
    held.plot = new uPlot(options(place.current.clientWidth, series, held, zero), held.data, place.current);
  }, [title, series.length]);
  useEffect(() => { held.plot.setData(held.data); });
  useEffect(() => () => held.plot?.destroy(), []);
  const { values } = series[0];
  const label = t("{title} over time, {n} points, last {last}", { title, n: values.length, last: figure(values.at(-1)) });
  return html`<section><h2>${title}</h2><div class="plot" ref=${place} role="img" aria-label=${label}></div></section>`;
}

/** [times, values] in which no line is drawn through NaN, or through a time without data. */
function withGaps({ times, values }) {
  const points = times.flatMap((time, at) => {
    const point = [time, typeof values[at] === "number" ? values[at] : null];
    const isGap = at > 1 && time - times[at - 1] > Math.max(GAP_SECONDS, 4 * (times[at - 1] - times[at - 2]));
    return isGap ? [[times[at - 1] + 1, null], point] : [point];
  });
  return [points.map(([time]) => time), points.map(([, value]) => value)];
}

function options(width, series, held, zero) {
  const line = { stroke: ink("--line"), width: 1 };
  const axis = { stroke: ink("--soft"), grid: line, ticks: line };
  const ticks = (plot, times) => times.map((time) => tickLabel(time, plot.scales.x.max - plot.scales.x.min));
  const splits = held.range ? { splits: () => ticksOf(...held.range).map(([wall]) => wall) } : {};
  // The legend has the value under the pointer, else the newest.
  const shown = (plot, value, at, index) => (index === null ? plot.data[at]?.findLast((point) => point !== undefined) : value);
  return {
    width, height: held.range ? LOW_HEIGHT : HEIGHT, padding: [8, held.range ? RIGHT : RIGHT + 10, null, null], cursor: { y: false, drag: { x: false } },
    scales: {
      // The range includes what happened after the last point.
      x: { time: false, range: ({ data: [times] }) => held.range || [times[0], Math.max(times.at(-1), times[0] + 10, ...held.marks.map((mark) => mark.wall + 1))] },
      y: { range: (_, low, high) => (zero || high === null ? [0, high * 1.15 || 1] : uPlot.rangeNum(low, high, 0.1, true)) },
    },
    axes: [{ ...axis, space: (_, __, from, to) => (to - from > 86400 ? 110 : 80), size: 32, incrs: TICKS, values: ticks, ...splits }, { ...axis, size: LEFT }],
    series: [
      { label: t("when"), value: (plot, ...point) => `${tickLabel(shown(plot, ...point), plot.scales.x.max - plot.scales.x.min)} UTC` },
      ...series.map(({ label }, at) => ({
        label, stroke: PALETTE[at % PALETTE.length], width: 1.6, ...(held.counts ? { paths: uPlot.paths.stepped({ align: 1 }) } : {}), points: { show: (plot) => plot.data[0].length < 4 },
        value: (...point) => figure(shown(...point), Number.isInteger(shown(...point)) ? 15 : 4),
      })),
    ],
    hooks: { draw: [(plot) => drawMarks(plot, held.marks)] },
  };
}

function drawMarks(plot, marks) {
  const { ctx: pen, bbox: box } = plot;
  for (const { wall, kind } of marks) {
    const x = Math.round(plot.valToPos(wall, "x", true));
    if (x < box.left || x > box.left + box.width) continue;
    const [colour, dashes] = MARKS[kind];
    pen.save();
    pen.strokeStyle = ink(colour);
    pen.lineWidth = 1.5 * devicePixelRatio;
    pen.setLineDash(dashes.map((length) => length * devicePixelRatio));
    pen.beginPath();
    pen.moveTo(x, box.top);
    pen.lineTo(x, box.top + box.height);
    pen.stroke();
    pen.restore();
  }
}

export const incidentMarks = (incidents) => incidents.filter((incident) => incident.state !== "refuted")
  .map((incident) => ({ wall: Date.parse(incident.opened) / 1000, kind: "incident" })).filter((mark) => mark.wall);

export const MarkLegend = () => html`<ul class="legend soft">
  <li><span class="mark k-incident"></span>${t("incident")}</li>
  <li><span class="mark k-start"></span>${t("restart")}</li>
  <li><span class="mark k-snapshot"></span>${t("snapshot")}</li></ul>`;

function median({ seconds }) {
  const known = seconds.filter((value) => value >= 0).sort((a, b) => a - b);
  return known[(known.length - 1) >> 1] || 1;
}

/** Ranks downwards, steps to the right; the colour compares a rank's own work with the median of its step. */
export function WorkMap({ columns, ranksARow, slots, range }) {
  const place = useRef();
  const [pointed, point] = useState(null);
  const rows = columns[0].seconds.length;
  const high = Math.max(4, Math.min(24, Math.floor(256 / rows)));
  useDrawing(place, () => drawWork(place.current, columns, ranksARow, range, high), [columns, ...range]);
  const under = (event) => {
    const at = edgesOf(columns, range, place.current.clientWidth).findIndex(([left, right]) => left <= event.offsetX && event.offsetX < right);
    const [column, row] = [columns[at], Math.floor(event.offsetY / high)];
    return column?.ranks[row] >= 0 ? [column, row] : null;
  };
  const last = columns.at(-2) || columns[0]; // ranks are still reporting the newest one
  const [column, row] = pointed || [last, last.seconds.indexOf(Math.max(...last.seconds))];
  const rank = column.ranks[row];
  const node = slots[rank]?.[0];
  const values = { step: column.step, rank, time: span(column.seconds[row]), ratio: (column.seconds[row] / median(column)).toFixed(2) };
  return html`<p>${pointed ? "" : html`<b>${t("Slowest:")}</b> `}${t("rank {rank} worked {time} in step {step}, {ratio} times the median", values)}
      ${node ? html` · <${NodeLink} name=${node} />` : null}</p>
    <canvas class="heat" ref=${place} role="img" aria-label=${t("Who works, who waits")} onMouseMove=${(event) => point(under(event))}
      onMouseLeave=${() => point(null)} onClick=${() => pointed && node && (location.hash = link("node", node))}></canvas>
    <ul class="legend soft"><li><span class="dot d-lost"></span>${t("works longer: the others wait for it")}</li>
      <li><span class="dot d-unknown"></span>${t("as the median")}</li><li><span class="dot d-maintenance"></span>${t("works less, and waits")}</li>
      <li><span class="dot"></span>${t("no report")}</li>
      ${ranksARow > 1 ? html`<li>${t("A row shows the slowest of {n} ranks.", { n: ranksARow })}</li>` : null}</ul>`;
}

const xOf = (wall, [from, to], width) => LEFT + Math.max(0, ((wall - from) / (to - from)) * (width - LEFT - RIGHT));

/** [left, right] of each column: it reaches back to the one before, but not through a time without steps. */
function edgesOf(columns, range, width) {
  const gaps = columns.slice(1).map((column, at) => column.wall - columns[at].wall).sort((a, b) => a - b);
  const longest = 2 * (gaps[gaps.length >> 1] || 1);
  return columns.map(({ wall }, at) => [Math.max(wall - longest, columns[at - 1]?.wall ?? 0), wall].map((edge) => Math.round(xOf(edge, range, width))));
}

function drawWork(canvas, columns, ranksARow, range, high) {
  const rows = columns[0].seconds.length;
  const height = rows * high + BELOW;
  canvas.style.height = `${height}px`;
  canvas.width = canvas.clientWidth * devicePixelRatio;
  canvas.height = height * devicePixelRatio;
  const pen = canvas.getContext("2d");
  pen.scale(devicePixelRatio, devicePixelRatio);
  const [even, longer, shorter] = ["--c-unknown", "--c-lost", "--c-maintenance"].map(ink);
  const edges = edgesOf(columns, range, canvas.clientWidth);
  columns.forEach((column, at) => {
    const usual = median(column);
    const [left, right] = edges[at];
    column.seconds.forEach((seconds, row) => {
      if (seconds < 0) return;
      const off = (seconds / usual - 1) / FULL;
      for (const [fillStyle, globalAlpha] of [[even, 1], [off > 0 ? longer : shorter, Math.min(1, Math.abs(off))]])
        Object.assign(pen, { fillStyle, globalAlpha }).fillRect(left, row * high, right - left, high > 8 ? high - 1 : high);
    });
  });
  Object.assign(pen, { globalAlpha: 1, fillStyle: ink("--soft"), font: "12px system-ui, sans-serif", textBaseline: "top" });
  pen.textAlign = "center";
  for (const [wall, label] of ticksOf(...range)) pen.fillText(label, xOf(wall, range, canvas.clientWidth), rows * high + 6);
  pen.textAlign = "right";
  for (let row = 0; row < rows; row += high >= 14 ? 1 : 8)
    pen.fillText(row ? row * ranksARow : `${t("rank")} 0`, LEFT - 6, row * high + Math.max(0, high / 2 - 6));
}
