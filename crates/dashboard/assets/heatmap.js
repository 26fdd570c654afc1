// Draws the heatmap on a canvas. Keys run from top to bottom, and time from left to right.

import { bytes, clock, compact, shorten } from "./format.js";
import { color, element, onThemeChange, poll } from "./live.js";

/**
 * @typedef {object} Heatmap
 * @property {string[]} starts The start key of each row.
 * @property {number[]} regions The region that contains each start key, or 0.
 * @property {number[]} times_ms The end of each column.
 * @property {number[][]} columns The rates, by column and then by row.
 * @typedef {{ column: number, row: number }} Cell
 * @typedef {{ left: number, width: number, height: number }} Grid
 */

const REFRESH_MS = 5000;
const AXIS_HEIGHT = 24;
const LABEL_HEIGHT = 18;
const HINT = "Point at a cell, or use the arrow keys. Click or press Enter to open its region.";

const metric = element("#heatmap").dataset.metric ?? "";
const canvas = /** @type {HTMLCanvasElement} */ (element("#heatmap canvas"));
const context = /** @type {CanvasRenderingContext2D} */ (canvas.getContext("2d"));

/** @type {Heatmap} */
let heatmap = { starts: [], regions: [], times_ms: [], columns: [] };

/** @type {Cell | null} */
let selected = null;

/**
 * @param {number} value
 * @returns {string}
 */
function rate(value) {
  return metric.endsWith("bytes") ? `${bytes(value)}/s` : `${compact(value)} keys/s`;
}

/** @returns {Grid} The left edge of the cells, and the size of one cell. */
function grid() {
  const left = Math.min(220, canvas.clientWidth / 4);
  return {
    left,
    width: (canvas.clientWidth - left) / heatmap.columns.length,
    height: (canvas.clientHeight - AXIS_HEIGHT) / heatmap.starts.length,
  };
}

/**
 * Paints one pixel per cell, and scales the picture up.
 *
 * @param {number} peak The highest rate.
 * @returns {void}
 */
function drawCells(peak) {
  const stops = [0, 1, 2, 3, 4].map((n) => color(`heat-${n}`).match(/\d+/g)?.map(Number) ?? []);
  const image = new ImageData(heatmap.columns.length, heatmap.starts.length);
  heatmap.columns.forEach((rates, x) => {
    rates.forEach((value, y) => {
      // The square root keeps light traffic visible beside a hot spot.
      const heat = value === 0 ? 0 : 0.3 + 3.7 * Math.sqrt(value / peak);
      const low = Math.min(Math.floor(heat), 3);
      const mix = stops[low].map((from, i) => from + (stops[low + 1][i] - from) * (heat - low));
      image.data.set([...mix, 255], (y * image.width + x) * 4);
    });
  });
  const picture = new OffscreenCanvas(image.width, image.height);
  picture.getContext("2d")?.putImageData(image, 0, 0);
  const { left, width, height } = grid();
  context.imageSmoothingEnabled = false;
  context.drawImage(picture, left, 0, width * image.width, height * image.height);
}

/** @returns {void} */
function drawAxes() {
  const { left, width, height } = grid();
  const bottom = canvas.clientHeight - AXIS_HEIGHT;
  const fits = (/** @type {string} */ text) => context.measureText(text).width <= left - 12;
  context.textAlign = "right";
  context.textBaseline = "top";
  for (let row = 0; row < heatmap.starts.length; row += Math.ceil(LABEL_HEIGHT / height)) {
    const label = shorten(heatmap.starts[row] || "(start)", fits);
    context.fillText(label, left - 10, row * height + 1);
    context.fillRect(left - 6, Math.round(row * height), 6, 1);
  }
  for (let column = heatmap.columns.length - 1; 0 <= column; column -= Math.ceil(130 / width)) {
    const x = Math.round(left + (column + 1) * width) - 1;
    context.fillText(clock(heatmap.times_ms[column]), x, bottom + 9);
    context.fillRect(x, bottom, 1, 5);
  }
}

/**
 * @param {Cell} cell
 * @returns {(string | Element)[]}
 */
function describe({ column, row }) {
  // A key in a right-to-left script must not change places with the text around it.
  const key = (/** @type {string} */ textContent) =>
    Object.assign(document.createElement("bdi"), { dir: "ltr", textContent });
  const { starts, columns, times_ms } = heatmap;
  const traffic = `${rate(columns[column][row])} at ${clock(times_ms[column])} · `;
  return [traffic, key(starts[row] || "(start)"), " to ", key(starts[row + 1] ?? "(end)")];
}

/** @returns {void} */
function draw() {
  canvas.width = canvas.clientWidth * devicePixelRatio;
  canvas.height = canvas.clientHeight * devicePixelRatio;
  context.scale(devicePixelRatio, devicePixelRatio);
  context.fillStyle = color("muted");
  if (heatmap.columns.length === 0 || heatmap.starts.length === 0) {
    context.font = `14px ${getComputedStyle(canvas).fontFamily}`;
    context.textAlign = "center";
    context.fillText("Waiting for the first sample.", canvas.clientWidth / 2, 220);
    return;
  }
  context.font = `11px ${getComputedStyle(canvas).getPropertyValue("--mono")}`;
  const peak = Math.max(...heatmap.columns.map((rates) => Math.max(...rates)));
  drawCells(peak);
  drawAxes();
  element("#heatmap .scale").textContent = peak === 0 ? "" : `0 to ${rate(peak)}`;
  element("#heatmap output").replaceChildren(...(selected ? describe(selected) : [HINT]));
  if (selected) {
    const { left, width, height } = grid();
    context.strokeStyle = color("accent");
    context.lineWidth = 2;
    context.strokeRect(left + selected.column * width, selected.row * height, width, height);
  }
}

/**
 * @param {Cell} cell
 * @returns {boolean}
 */
function exists({ column, row }) {
  return heatmap.columns[column]?.[row] !== undefined;
}

/**
 * @param {Cell | null} cell
 * @returns {void}
 */
function select(cell) {
  const next = cell && exists(cell) ? cell : null;
  if (next?.column === selected?.column && next?.row === selected?.row) return;
  selected = next;
  draw();
}

/** @returns {void} */
function openRegion() {
  const region = selected && heatmap.regions[selected.row];
  if (region) location.assign(`/dashboard/regions/${region}`);
}

/**
 * @param {MouseEvent} event
 * @returns {void}
 */
function onPointer({ offsetX, offsetY }) {
  const { left, width, height } = grid();
  select({ column: Math.floor((offsetX - left) / width), row: Math.floor(offsetY / height) });
}

/**
 * @param {KeyboardEvent} event
 * @returns {void}
 */
function onKey(event) {
  if (event.key === "Enter") openRegion();
  const right = Number(event.key === "ArrowRight") - Number(event.key === "ArrowLeft");
  const down = Number(event.key === "ArrowDown") - Number(event.key === "ArrowUp");
  if ((right === 0 && down === 0) || event.altKey) return;
  event.preventDefault();
  const next = selected
    ? { column: selected.column + right, row: selected.row + down }
    : { column: heatmap.columns.length - 1, row: 0 };
  if (exists(next)) select(next);
}

canvas.addEventListener("pointermove", onPointer);
canvas.addEventListener("pointerdown", onPointer);
canvas.addEventListener("mouseleave", () => select(null));
canvas.addEventListener("click", openRegion);
canvas.addEventListener("keydown", onKey);
onThemeChange(draw);
new ResizeObserver(draw).observe(canvas);
poll(`/dashboard/data/heatmap?metric=${metric}`, REFRESH_MS, (body) => {
  heatmap = JSON.parse(body);
  if (selected && !exists(selected)) selected = null;
  draw();
});
