// The curves, and their zoom.
import { all, at, bytes, digits, nats, short, when, whole } from "./text.js";

const { uPlot } = globalThis;

const colour = (variable) => getComputedStyle(document.documentElement).getPropertyValue(variable).trim();
export const drawn = {};
let axis = "round";
let drawnRounds = [];

// The tokens of the run after each round. The curve may begin in the middle of the run, so this counts back from
// the total.
function tokens() {
  let left = all.view.status.tokens;
  const sums = Array.from({ length: all.rounds.length });
  for (let i = all.rounds.length - 1; i >= 0; i--) {
    sums[i] = left;
    left -= all.rounds[i].tokens;
  }
  return sums;
}

// The first and the last round that the charts show.
const zoomed = () => ({ from: +at("from").value, to: +at("to").value || Infinity });

export function zoom(from, to) {
  [at("from").value, at("to").value] = [from, to];
  again();
}

// Zooms to the part of a chart that the visitor has dragged across.
function zoomToSelection(chart) {
  const { left, width } = chart.select, [from, to] = [left, left + width].map((x) => drawnRounds[chart.posToIdx(x)]);
  chart.setSelect({ width: 0, height: 0 }, false);
  // The chart must finish this event before it is replaced.
  if (from < to) setTimeout(zoom, 0, from, to);
}

export function charts() {
  const { from, to } = zoomed(), first = all.rounds[0], start = first ? first.round - first.rounds + 1 : 1;
  at("begins").textContent = start > 1 ? `This page has no records before round ${whole.format(start)}.` : "";
  [at("from").placeholder, at("to").placeholder] = [start, all.rounds.at(-1)?.round ?? ""];
  at("unzoom").disabled = !at("from").value && !at("to").value;
  // A round that the peer knows only from its record has no time, speed or traffic.
  const shown = all.rounds.map((one) => one.tokens > 0 && from <= one.round && one.round <= to && (axis !== "time" || one.t > 0));
  const only = (list) => list.filter((_, i) => shown[i]);
  const rounds = only(all.rounds), of = (key) => rounds.map((round) => round[key] || null), log = at("log").checked;
  drawnRounds = of("round");
  const isZoomed = !at("unzoom").disabled;
  at("blank").textContent = rounds.length ? "" : isZoomed ? "No round with training lies in this range." : "The curves begin with the first round.";
  at("loss-chart").hidden = !rounds.length;
  at("zoom").hidden = !rounds.length && !isZoomed;
  const hasTrained = rounds.some((round) => round.learning_rate != null), isOwner = Boolean(all.view.own);
  const visible = { rate: hasTrained, norm: hasTrained && isOwner, speed: rounds.length, traffic: rounds.length && isOwner };
  for (const [chart, isVisible] of Object.entries(visible)) at(`${chart}-chart`).parentElement.hidden = !isVisible;
  // Without a neighbour, the speed takes the whole width.
  at("speed-chart").parentElement.classList.toggle("wide", !hasTrained && !isOwner);
  const x = { round: drawnRounds, time: of("t"), tokens: only(tokens()) }[axis];
  plot("loss-chart", [x, of("loss"), of("held_out")], [["in training", "--accent", nats], ["on held-out text", "--second", nats]], log);
  plot("rate-chart", [x, rounds.map((round) => round.learning_rate)], [["by the schedule", "--accent", digits]]);
  plot("norm-chart", [x, of("gradient_norm")], [["before clipping", "--accent", digits]], log);
  // A peer that catches up gets many rounds at once. They have no speed.
  const speed = rounds.map((round) => (round.t && round.secs > 0 ? round.tokens / round.secs : null));
  plot("speed-chart", [x, speed], [["tokens per second", "--accent", (value) => short.format(value)]]);
  plot("traffic-chart", [x, rounds.map((round) => (round.t ? round.sent / round.rounds : null))], [["sent", "--accent", bytes]]);
}

// Draws a numbered line into the loss chart for each amendment that has passed, and shades the rounds that a rollback
// has discarded. `rounds` has the round of each point.
function marks(chart, rounds) {
  const { ctx, bbox } = chart, scale = uPlot.pxRatio;
  const x = (round) => chart.valToPos(chart.data[0][Math.max(0, rounds.findLastIndex((one) => one <= round))], "x", true);
  // The rounds of a pause have no point, so its end stands at the next round with training.
  const resumes = (one) => one.effects.includes("paused from true to false");
  let free = 0;
  ctx.save();
  Object.assign(ctx, { font: `600 ${12 * scale}px system-ui`, textAlign: "left", textBaseline: "top", lineWidth: 1.5 * scale });
  ctx.setLineDash([4 * scale, 4 * scale]);
  all.passed.forEach((one, i) => {
    // The chart may begin after the amendment, or end before it.
    if (!(rounds[0] <= one.round)) return;
    const isRollback = one.restored != null, place = resumes(one) ? x(rounds.find((round) => round > one.round) ?? one.round) : x(one.round), ink = colour(isRollback ? "--bad" : "--wait");
    if (isRollback) {
      ctx.fillStyle = `${ink}1a`;
      ctx.fillRect(x(one.restored), bbox.top, place - x(one.restored), bbox.height);
    }
    if (one.round > zoomed().to) return;
    ctx.strokeStyle = ctx.fillStyle = ink;
    ctx.beginPath();
    ctx.moveTo(place, bbox.top);
    ctx.lineTo(place, bbox.top + bbox.height);
    ctx.stroke();
    const label = isRollback ? `${i + 1} rollback` : String(i + 1), width = ctx.measureText(label).width;
    const left = Math.max(free, Math.min(place - width / 2, ctx.canvas.width - width));
    ctx.fillText(label, left, bbox.top - 15 * scale);
    free = left + width + 6 * scale;
  });
  ctx.restore();
}

// A loss seldom spans a power of ten, so the logarithmic scale fits the data and has five evenly spaced ticks.
const LOG_SCALE = { distr: 3, range: (_, low, high) => (low > 0 ? [low / 1.02, high * 1.02] : [1, 10]) };
const LOG_AXIS = { splits: (_, i, low, high) => [0, 1, 2, 3, 4].map((step) => low * (high / low) ** (step / 4)), filter: (_, ticks) => ticks };

/**
 * Labels ticks with as few digits as keep them exact enough to differ.
 * @param {number[]} ticks
 * @param {"standard" | "compact"} notation
 * @returns {string[]}
 */
function labels(ticks, notation) {
  const step = Math.abs(ticks[1] - ticks[0]), largest = Math.max(...ticks.map(Math.abs));
  const maximumSignificantDigits = Math.min(12, Math.floor(Math.log10(largest)) - Math.floor(Math.log10(step)) + 2) || 3;
  const isTiny = largest > 0 && largest < 0.001;
  const format = new Intl.NumberFormat("en", { notation: isTiny ? "scientific" : notation, maximumSignificantDigits });
  return ticks.map((tick) => (tick ? format.format(tick) : "0"));
}

/**
 * Labels times in one line each, with the finest unit in which they differ.
 * @param {number[]} ticks Unix seconds
 * @param {number} step
 * @returns {string[]}
 */
function times(ticks, step) {
  const day = { month: "short", day: "numeric" }, clock = { hour: "2-digit", minute: "2-digit", hourCycle: "h23" };
  const isLong = ticks.at(-1) - ticks[0] >= 86400;
  const units = step >= 86400 ? day : { ...clock, ...(isLong ? { weekday: "short" } : {}), ...(step < 60 ? { second: "2-digit" } : {}) };
  return ticks.map((tick) => (Number.isInteger(tick) ? new Date(1000 * tick).toLocaleString([], units) : ""));
}

/**
 * @param {number[]} ticks
 * @param {number} step
 * @returns {string[]}
 */
function horizontalLabels(ticks, step) {
  if (axis === "time") return times(ticks, step);
  return axis === "tokens" ? labels(ticks, "compact") : ticks.map((tick) => (Number.isInteger(tick) ? whole.format(tick) : ""));
}

function plot(id, data, series, log = false) {
  // A hidden chart has no width.
  const width = at(id).clientWidth;
  if (!width) return;
  if (drawn[id] && drawn[id].width !== width) drawn[id].setSize({ width, height: drawn[id].height });
  if (drawn[id]) return drawn[id].setData(data);
  const place = at(id), time = axis === "time", number = axis === "round" ? whole : short;
  const look = { stroke: colour("--soft"), grid: { stroke: colour("--line"), width: 1 }, ticks: { show: false }, font: "12px system-ui" };
  const lines = series.map(([label, variable, show], i) => ({
    label, stroke: colour(variable), width: 2, value: (_, value) => (value == null ? "–" : show(value)),
    ...(i === 1 ? { paths: () => null, points: { show: true, size: 7, fill: colour(variable) } } : { fill: `${colour(variable)}1f`, points: { show: data[0].length < 2 } }),
  }));
  const show = series[0][2], unit = (label) => (show === bytes ? `${label.replace("K", "k").replace("B", "G")}B` : label);
  const options = {
    width, height: place.clientHeight - 28, cursor: { drag: { x: true, y: false, setScale: false } }, legend: { markers: { width: 0, fill: (_, i) => lines[i - 1]?.stroke } },
    padding: [18, 26, 0, 0],
    hooks: { setSelect: [zoomToSelection], draw: id === "loss-chart" ? [(chart) => marks(chart, drawnRounds)] : [] },
    scales: { x: { time }, y: log ? LOG_SCALE : show === nats ? {} : { range: (_, low, high) => [0, 1.1 * high || 1] } },
    axes: [
      { ...look, size: 28, space: time ? 64 : 44, values: (_, ticks, i, space, step) => horizontalLabels(ticks, step) },
      { ...look, ...(log ? LOG_AXIS : {}), size: 52, space: 24, values: (_, ticks) => labels(ticks, "compact").map(unit) },
    ],
    series: [{ label: axis, value: (_, value) => (value == null ? "–" : time ? when(value) : number.format(value)) }, ...lines],
  };
  drawn[id] = new uPlot(options, data, place);
}

function again() {
  for (const id in drawn) {
    drawn[id].destroy();
    delete drawn[id];
  }
  if (all.view.status) charts();
}

for (const button of document.querySelectorAll("[data-axis]")) {
  button.onclick = () => {
    axis = button.dataset.axis;
    for (const one of document.querySelectorAll("[data-axis]")) one.setAttribute("aria-pressed", String(one === button));
    again();
  };
}
for (const id of ["log", "from", "to"]) at(id).oninput = again;
at("unzoom").onclick = () => zoom("", "");
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", again);
let width = innerWidth;
addEventListener("resize", () => {
  if (innerWidth !== width) again();
  width = innerWidth;
});
