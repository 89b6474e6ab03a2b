// The small charts of the last minutes. The pointer, or the arrow keys, pick a moment.

import { byId, clock, duration, fromTemplate, number, write } from "./common.js";

const WIDTH = 300;
const HEIGHT = 60;
const GAP_S = 3; // Samples that are further apart aren't joined by a line.

const milliseconds = (seconds) => (seconds < 0.1 ? (seconds * 1000).toFixed(1) : number(seconds * 1000));

// `short` is the unit of the peak. `least` is the minimum height of the scale, so that noise isn't magnified.
const CHARTS = [
  { field: "writes_per_s", name: "Writes", unit: "per second", short: "/s", format: number, least: 10 },
  { field: "latency_s", name: "Write latency", unit: "ms, mean", short: " ms", format: milliseconds, least: 0.005 },
  { field: "lag", name: "Lag of the slowest follower", unit: "entries", short: " entries", format: number, least: 100 },
];

let samples = [];
let first = 0;
let span = 60;
let picked = null; // The time that the user points at; null for now.

export function showCharts(history) {
  samples = history.samples;
  span = Math.max(30, history.now_s - (samples[0]?.time_s ?? history.now_s));
  first = history.now_s - span;
  write(byId("window"), `last ${duration(Math.ceil(span))}`);
  CHARTS.forEach(draw);
}

function draw(chart) {
  const part = (name) => chart.figure.querySelector(`.${name}`);
  const known = samples.filter((sample) => sample[chart.field] !== null);
  const peak = Math.max(0, ...known.map((sample) => sample[chart.field]));
  const x = (sample) => (((sample.time_s - first) / span) * WIDTH).toFixed(1);
  const y = (sample) => (HEIGHT - (sample[chart.field] / Math.max(peak * 1.1, chart.least)) * HEIGHT).toFixed(1);
  const runs = [];
  known.forEach((sample, at) => {
    if (!at || sample.time_s - known[at - 1].time_s > GAP_S) runs.push([]);
    runs.at(-1).push(sample);
  });
  const points = (run) => run.map((sample) => `L${x(sample)} ${y(sample)}`).join("");
  part("line").setAttribute("d", runs.map((run) => `M${x(run[0])} ${y(run[0])}${points(run)}`).join(""));
  part("area").setAttribute("d", runs.map((run) => `M${x(run[0])} ${HEIGHT}${points(run)}V${HEIGHT}`).join(""));

  const sample = picked === null ? samples.at(-1) : samples.find((each) => each.time_s >= picked) ?? samples.at(-1);
  const value = sample?.[chart.field] ?? null;
  const isPicked = picked !== null && sample !== undefined;
  part("cursor").setAttribute("d", isPicked ? `M${x(sample)} 0V${HEIGHT}` : "");
  write(part("value"), value === null ? "\u200b" : chart.format(value)); // Preserves the line's height.
  write(part("unit"), value !== null ? chart.unit : sample?.writes_per_s === 0 ? "no writes" : "no data");
  const top = known.length ? `peak ${chart.format(peak)}${chart.short}`.replace(/ 1 entries$/, " 1 entry") : "";
  write(part("top"), isPicked ? `at ${clock(sample.time_s)}` : top);
}

function pick(time) {
  picked = time === null ? null : Math.min(Math.max(time, first), first + span);
  CHARTS.forEach(draw);
}

for (const chart of CHARTS) {
  const figure = (chart.figure = byId("charts").appendChild(fromTemplate("chart")));
  const svg = figure.querySelector("svg");
  write(figure.querySelector(".name"), chart.name);
  svg.setAttribute("aria-label", `${chart.name} over time. The arrow keys pick a moment.`);
  svg.setAttribute("tabindex", "0");
  svg.addEventListener("pointermove", (event) => {
    const box = svg.getBoundingClientRect();
    pick(first + ((event.clientX - box.left) / box.width) * span);
  });
  svg.addEventListener("keydown", (event) => {
    const step = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
    if (step) pick((picked ?? first + span) + (step * span) / 60);
  });
  for (const end of ["pointerleave", "blur"]) svg.addEventListener(end, () => pick(null));
}
