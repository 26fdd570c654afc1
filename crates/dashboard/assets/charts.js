// Draws the overview's charts with uPlot.

import { clock, compact, latency } from "./format.js";
import { color, element, onThemeChange, poll } from "./live.js";

/**
 * @typedef {Record<string, number | null> & { at_ms: number }} Sample
 * @typedef {{ field: string, label: string, color: string, isDashed?: boolean }} Series
 * @typedef {{ id: string, format: (value: number) => string, series: Series[] }} Chart
 */

const HEIGHT = 184;
const REFRESH_MS = 2500;

/** The shortest time axis, in seconds. The axis grows with the history, up to an hour. */
const SPAN_MIN = 120;

/** A line is interrupted where samples are missing for longer than this. */
const GAP_MS = 30000;

/** @type {Chart[]} */
const CHARTS = [
  {
    id: "throughput",
    format: compact,
    series: [
      { field: "reads", label: "Reads", color: "series-1" },
      { field: "writes", label: "Writes", color: "series-2" },
    ],
  },
  {
    id: "latency",
    format: latency,
    series: [
      { field: "read_p99_ms", label: "Read p99", color: "series-1" },
      { field: "read_p50_ms", label: "p50", color: "series-1", isDashed: true },
      { field: "write_p99_ms", label: "Write p99", color: "series-2" },
      { field: "write_p50_ms", label: "p50", color: "series-2", isDashed: true },
    ],
  },
  {
    id: "errors",
    format: compact,
    series: [
      { field: "region_errors", label: "Region errors (retried)", color: "series-1" },
      { field: "other_errors", label: "Conflicts and other errors", color: "series-2" },
    ],
  },
  {
    id: "region-count",
    format: (count) => (Number.isInteger(count) ? count.toLocaleString("en") : ""),
    series: [{ field: "regions", label: "Regions", color: "series-1" }],
  },
];

/** @type {Sample[]} */
let samples = [];

/**
 * @param {Chart} chart
 * @returns {uPlot.AlignedData}
 */
function dataOf(chart) {
  const column = (/** @type {Series} */ { field }) => samples.map((row) => row[field] ?? null);
  return [samples.map((sample) => sample.at_ms / 1000), ...chart.series.map(column)];
}

/**
 * @param {Sample[]} history
 * @returns {Sample[]} The history with an empty sample in each gap.
 */
function markGaps(history) {
  return history.flatMap((sample, index) => {
    const isGap = 0 < index && GAP_MS < sample.at_ms - history[index - 1].at_ms;
    return isGap ? [{ at_ms: sample.at_ms - GAP_MS }, sample] : [sample];
  });
}

/**
 * @param {Chart} chart
 * @param {Series} series
 * @returns {uPlot.Series}
 */
function seriesOptions(chart, series) {
  const stroke = color(series.color);
  return {
    label: series.label,
    stroke,
    width: 1.5,
    dash: series.isDashed ? [4, 4] : undefined,
    fill: chart.format === latency ? undefined : stroke.replace(")", ", 0.1)"),
    points: { show: false },
    // Without a cursor, the legend shows the latest sample.
    value: (_plot, value, _series, index) => {
      const shown = index === null ? samples.at(-1)?.[series.field] : value;
      return shown === null || shown === undefined ? "–" : chart.format(shown);
    },
  };
}

/**
 * @param {Chart} chart
 * @returns {uPlot}
 */
function draw(chart) {
  const container = element(`#${chart.id}`);
  const line = { stroke: color("line"), width: 1 };
  const font = `11px ${getComputedStyle(container).fontFamily}`;
  const axis = { stroke: color("muted"), font, grid: line, ticks: { show: false } };
  /** @type {uPlot.Options} */
  const options = {
    width: container.clientWidth,
    height: HEIGHT,
    padding: [8, 20, 0, 0],
    legend: {
      markers: { dash: (_plot, n) => (chart.series[n - 1]?.isDashed ? "dotted" : "solid") },
    },
    cursor: { sync: { key: "overview" }, y: false, drag: { x: false, y: false } },
    scales: {
      x: {
        range: () => {
          const end = (samples.at(-1)?.at_ms ?? Date.now()) / 1000;
          return [Math.min(end - SPAN_MIN, (samples[0]?.at_ms ?? Infinity) / 1000), end];
        },
      },
      y: { range: (_plot, _min, max) => [0, 0 < max ? max * 1.1 : 1] },
    },
    axes: [
      {
        ...axis,
        size: 28,
        gap: 8,
        space: 80,
        values: (_plot, times, _axis, _space, step) =>
          times.map((time) => clock(time * 1000).slice(0, step < 60 ? 8 : 5)),
      },
      { ...axis, size: 60, values: (_plot, values) => values.map(chart.format) },
    ],
    series: [
      {
        label: "Time",
        value: (_plot, time, _series, index) => (index === null ? "now" : clock(time * 1000)),
      },
      ...chart.series.map((series) => seriesOptions(chart, series)),
    ],
  };
  container.replaceChildren();
  return new uPlot(options, dataOf(chart), container);
}

let plots = CHARTS.map(draw);

onThemeChange(() => {
  for (const plot of plots) plot.destroy();
  plots = CHARTS.map(draw);
});

new ResizeObserver(() => {
  for (const plot of plots) {
    plot.setSize({ width: plot.root.parentElement?.clientWidth ?? 0, height: HEIGHT });
  }
}).observe(element("main"));

poll("/dashboard/data/history", REFRESH_MS, (body) => {
  if (body === null) return;
  samples = markGaps(JSON.parse(body));
  CHARTS.forEach((chart, index) => {
    plots[index].setData(dataOf(chart));
    plots[index].setLegend({});
  });
});
