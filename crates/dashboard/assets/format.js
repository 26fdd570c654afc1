// Formats numbers and times for the charts, in the same way as the server does for tables.

/**
 * @param {number} value
 * @returns {string} The value with three significant digits, such as "12.3K".
 */
export function compact(value) {
  return value.toLocaleString("en", { notation: "compact", maximumSignificantDigits: 3 });
}

/**
 * @param {number} ms
 * @returns {string}
 */
export function latency(ms) {
  if (ms === 0) return "0";
  if (ms < 1) return `${compact(ms * 1000)} µs`;
  return ms < 1000 ? `${compact(ms)} ms` : `${compact(ms / 1000)} s`;
}

/**
 * @param {number} count
 * @returns {string}
 */
export function bytes(count) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  const unit = Math.min(Math.floor(Math.log2(Math.max(count, 1)) / 10), units.length - 1);
  return `${(count / 1024 ** unit).toFixed(unit === 0 ? 0 : 1)} ${units[unit]}`;
}

/**
 * @param {number} fraction
 * @returns {string}
 */
export function percent(fraction) {
  return `${compact(fraction * 100)} %`;
}

/**
 * @param {number} ms The time since the Unix epoch.
 * @returns {string} The local time of day, such as "14:05:09".
 */
export function clock(ms) {
  return new Date(ms).toLocaleTimeString("en-GB");
}
