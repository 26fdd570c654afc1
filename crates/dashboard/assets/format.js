// Formats numbers and times for the charts, in the same way as the server does for tables.

const ESCAPE = /(\\x[0-9a-f]{2}|\\.)/;
const GRAPHEMES = new Intl.Segmenter();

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
  const value = count / 1024 ** unit;
  return `${value.toFixed(unit === 0 || value >= 99.95 ? 0 : 1)} ${units[unit]}`;
}

/**
 * @param {number} fraction
 * @returns {string}
 */
export function percent(fraction) {
  return `${compact(fraction * 100)} %`;
}

/**
 * @param {number} ms
 * @returns {string} The duration in its two largest units, such as "3h 20m".
 */
export function age(ms) {
  const [seconds, minutes, hours, days] = [1, 60, 3600, 86400].map((n) => Math.floor(ms / 1000 / n));
  if (days > 0) return `${days}d ${hours % 24}h`;
  if (hours > 0) return `${hours}h ${minutes % 60}m`;
  return minutes > 0 ? `${minutes}m ${seconds % 60}s` : `${seconds}s`;
}

/**
 * Shortens a formatted key, but never within an escape sequence or between a letter and its marks.
 * Most of the end stays, because neighbouring keys usually differ there.
 *
 * @param {string} key
 * @param {(text: string) => boolean} fits
 * @returns {string}
 */
export function shorten(key, fits) {
  if (fits(key)) return key;
  const graphemes = (/** @type {string} */ text) =>
    Array.from(GRAPHEMES.segment(text), ({ segment }) => segment);
  const units = key.split(ESCAPE).flatMap((part, index) => (index % 2 ? [part] : graphemes(part)));

  let shortened = "…";
  for (let count = 1; count < units.length; count++) {
    const head = Math.floor(count / 3);
    const longer = [...units.slice(0, head), "…", ...units.slice(head - count)].join("");
    if (!fits(longer)) break;
    shortened = longer;
  }
  return shortened;
}

/**
 * @param {number} ms The time since the Unix epoch.
 * @returns {string} The local time of day, such as "14:05:09".
 */
export function clock(ms) {
  return new Date(ms).toLocaleTimeString("en-GB");
}
