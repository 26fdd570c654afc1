// Draws the charts of the overview and of the nodes with uPlot.

import { bytes, clock, compact, latency, percent } from "./format.js";
import { color, element, onThemeChange, poll, serverTime } from "./live.js";

/**
 * @typedef {Record<string, number | null> & { at_ms: number }} Sample
 * @typedef {{ field: string, label: string, color: string, isDashed?: boolean,
 *   isMinor?: boolean }} Series
 * @typedef {{ id: string, format: (value: number) => string, series: Series[] }} Chart
 * @typedef {Record<string, Record<string, (number | null)[]>>} SeriesByNode
 * @typedef {{ at_ms: number, joined: number[], removed: number[] }} StoreChange
 * @typedef {{ times_ms: number[], stores: SeriesByNode, schedulers: SeriesByNode }} NodeHistory
 */

const HEIGHT = 184;
const REFRESH_MS = 2500;
const COLORS = 8;
const HOUR_MS = 3600000;
const RANGE_MS = Number(element("#range").dataset.spanMs);
const IS_BY_NODE = document.querySelector("#node-charts") !== null;

/** The shortest time axis, in seconds. Unless the user chose a range, it grows with the history. */
const SPAN_MIN = new URLSearchParams(location.search).has("range") ? RANGE_MS / 1000 : 120;

/** A line is interrupted where samples are missing for longer than this. */
const GAP_MS = RANGE_MS > HOUR_MS ? 230000 : 12000;

/** The legend shows no sample that is older than this. Samples are five seconds apart. */
const LATEST_AGE_MAX_MS = 12000;

/** The steps of an axis of bytes. */
const POWERS_OF_TWO = Array.from({ length: 50 }, (_, exponent) => 2 ** exponent);

/** @type {Chart[]} */
const CLUSTER_CHARTS = [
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

/** The format of each metric that has a chart by node. */
const NODE_METRICS = {
  data_bytes: bytes,
  requests: compact,
  p99_ms: latency,
  cpu_cores: percent,
  resident_bytes: bytes,
  received_bytes: bytes,
  sent_bytes: bytes,
  fsync_p99_ms: latency,
  errors: compact,
};

/** @type {Sample[]} */
let samples = [];
/** @type {StoreChange[]} */
let changes = [];
let charts = IS_BY_NODE ? [] : CLUSTER_CHARTS;

/**
 * Builds one chart per metric, with a line for each node. A node has one colour in all charts.
 *
 * @param {NodeHistory} history
 * @returns {[Chart[], Sample[]]}
 */
function chartsByNode({ times_ms, stores, schedulers }) {
  const named = (/** @type {string} */ role, /** @type {SeriesByNode} */ nodes) =>
    Object.entries(nodes).map(([id, values]) => ({ role, label: `${role} ${id}`, values }));
  const nodes = [...named("Store", stores), ...named("Scheduler", schedulers)];

  /** @type {Sample[]} */
  const rows = times_ms.map((at_ms) => ({ at_ms }));
  const byMetric = Object.entries(NODE_METRICS).map(([id, format]) => {
    const series = nodes.flatMap(({ role, label, values }, index) => {
      if (!values[id]) return [];
      const field = `${label} ${id}`;
      for (const [row, value] of values[id].entries()) rows[row][field] = value;
      const color = `series-${(index % COLORS) + 1}`;
      return [{ field, label, color, isDashed: role === "Scheduler" }];
    });
    return { id, format, series: nodes.length > COLORS ? highlightExtremes(series, rows) : series };
  });
  return [byMetric, rows];
}

/**
 * Greys out all but the three highest lines and the lowest one, because the colours would repeat.
 *
 * @param {Series[]} series
 * @param {Sample[]} rows
 * @returns {Series[]} The grey lines, and then the others, which are drawn on top.
 */
function highlightExtremes(series, rows) {
  const recent = rows.slice(-6);
  const level = (/** @type {Series} */ { field }) =>
    recent.reduce((sum, row) => sum + (row[field] ?? 0), 0);
  const isPresent = (/** @type {Series} */ { field }) =>
    recent.some((row) => typeof row[field] === "number");

  const ranked = series.filter(isPresent).sort((a, b) => level(b) - level(a));
  const extremes = [...ranked.slice(0, 3), ...ranked.slice(3).slice(-1)];
  const others = series.filter((line) => !extremes.includes(line));
  return [
    ...others.map((line) => ({ ...line, color: "follower", isMinor: true })),
    ...extremes.map((line, rank) => ({ ...line, color: `series-${rank + 1}` })),
  ];
}

/**
 * Draws a line with a label wherever stores have joined or left.
 *
 * @param {uPlot} plot
 * @returns {void}
 */
function markChanges(plot) {
  const { ctx, bbox } = plot;
  const describe = (/** @type {string} */ sign, /** @type {number[]} */ ids) =>
    ids.length === 1 ? [`${sign} store ${ids[0]}`] : ids.length ? [`${sign} ${ids.length} stores`] : [];

  ctx.save();
  ctx.fillStyle = color("muted");
  ctx.font = `${11 * devicePixelRatio}px ${getComputedStyle(plot.root).fontFamily}`;
  ctx.textAlign = "right";
  ctx.textBaseline = "top";
  for (const [index, { at_ms, joined, removed }] of changes.entries()) {
    const x = plot.valToPos(at_ms / 1000, "x", true);
    const label = [...describe("+", joined), ...describe("−", removed)].join(", ");
    ctx.fillRect(x, bbox.top, devicePixelRatio, bbox.height);
    ctx.fillText(`${label} `, x, bbox.top + (index % 3) * 12 * devicePixelRatio);
  }
  ctx.restore();
}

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

/** @returns {Sample | undefined} The last sample, if it still describes the present. */
function latest() {
  const last = samples.at(-1);
  return last && serverTime() - last.at_ms <= LATEST_AGE_MAX_MS ? last : undefined;
}

/**
 * @param {uPlot} plot
 * @param {number} series
 * @returns {number[]} The indexes of the values that no line reaches, because they have no neighbour.
 */
function isolatedPoints(plot, series) {
  const values = Array.from(plot.data[series]);
  const has = (/** @type {number} */ index) => typeof values[index] === "number";
  return [...values.keys()].filter((index) => has(index) && !has(index - 1) && !has(index + 1));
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
    class: series.isMinor ? "minor" : undefined,
    width: series.isMinor ? 1 : 1.5,
    dash: series.isDashed ? [4, 4] : undefined,
    fill: IS_BY_NODE || chart.format === latency ? undefined : stroke.replace(")", ", 0.1)"),
    points: { show: false, filter: isolatedPoints, size: 5, fill: stroke },
    // Without a cursor, the legend shows the latest sample.
    value: (_plot, value, _series, index) => {
      const shown = index === null ? latest()?.[series.field] : value;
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
    hooks: { draw: [markChanges] },
    cursor: { sync: { key: "overview" }, y: false, drag: { x: false, y: false } },
    scales: {
      x: {
        range: () => {
          const end = (latest()?.at_ms ?? serverTime()) / 1000;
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
      {
        ...axis,
        ...(chart.format === bytes && { incrs: POWERS_OF_TWO }),
        size: IS_BY_NODE ? 72 : 60,
        values: (_plot, values) => values.map(chart.format),
      },
    ],
    series: [
      {
        label: "Time",
        value: (_plot, time, _series, index) => {
          const at_ms = index === null ? latest()?.at_ms : time * 1000;
          return at_ms === undefined ? "no recent sample" : clock(at_ms);
        },
      },
      ...chart.series.map((series) => seriesOptions(chart, series)),
    ],
  };
  container.replaceChildren();
  return new uPlot(options, dataOf(chart), container);
}

let plots = charts.map(draw);

/** @returns {void} */
function redraw() {
  for (const plot of plots) plot.destroy();
  plots = charts.map(draw);
}

onThemeChange(redraw);

new ResizeObserver(() => {
  for (const plot of plots) {
    plot.setSize({ width: plot.root.parentElement?.clientWidth ?? 0, height: HEIGHT });
  }
}).observe(element("main"));

const url = `/dashboard/data/${IS_BY_NODE ? "nodes" : "history"}${location.search}`;
poll(url, REFRESH_MS, (body) => {
  const history = JSON.parse(body);
  const [wanted, rows] = IS_BY_NODE ? chartsByNode(history) : [CLUSTER_CHARTS, history];
  samples = markGaps(rows);
  changes = history.changes ?? [];

  // A redraw shows the lines that the user has hidden, so it happens only if the nodes change.
  if (JSON.stringify(wanted) !== JSON.stringify(charts)) {
    charts = wanted;
    redraw();
  }
  charts.forEach((chart, index) => {
    plots[index].setData(dataOf(chart));
    plots[index].setLegend({});
  });
});
