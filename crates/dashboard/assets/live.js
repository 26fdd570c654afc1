// Keeps a page current, and provides the theme switch and the keyboard shortcuts.
//
// The script fetches the page again and patches the differences into the document, so the focus,
// the scroll positions, typed text and selected text survive. Elements with `data-keep` belong to
// scripts, and the patch leaves them alone.
//
// The header shows the age of the data that is in the document. A timer keeps counting that age, so
// the header turns stale whatever keeps the updates from arriving.

import { age, clock } from "./format.js";

const REFRESH_MS = 2000;
const TIMEOUT_MS = 15000;
const prefersDark = matchMedia("(prefers-color-scheme: dark)");
let isPaused = false;

/** When the response in the document arrived. The wall clock also counts a laptop's sleep. */
let receivedAt = Date.now();

/** Why the last update failed. Empty if it succeeded. */
let failure = "";

/**
 * @param {string} selector
 * @returns {HTMLElement} The element, which the template must contain.
 */
export function element(selector) {
  const found = document.querySelector(selector);
  if (!(found instanceof HTMLElement)) throw new Error(`the page has no ${selector}`);
  return found;
}

/**
 * @param {string} name A colour variable of the style sheet, without the dashes.
 * @returns {string} The colour in the current theme, as `rgb(R, G, B)`.
 */
export function color(name) {
  const probe = document.body.appendChild(document.createElement("i"));
  probe.style.color = `var(--${name})`;
  const resolved = getComputedStyle(probe).color;
  probe.remove();
  return resolved;
}

/**
 * @param {() => void} redraw Runs whenever the theme changes.
 * @returns {void}
 */
export function onThemeChange(redraw) {
  prefersDark.addEventListener("change", redraw);
  new MutationObserver(redraw).observe(document.documentElement, {
    attributeFilter: ["data-theme"],
  });
}

/** @returns {number} The time by the scheduler's clock, which may differ from the browser's. */
export function serverTime() {
  return Number(document.body.dataset.nowMs) + sinceReceived();
}

/** @returns {number} */
function sinceReceived() {
  return Math.abs(Date.now() - receivedAt);
}

/**
 * Fetches `url` repeatedly while the page is visible and not paused.
 *
 * @param {string} url
 * @param {number} intervalMs
 * @param {(body: string) => void} show Receives each response.
 * @param {(reason: string) => void} [fail] Receives the reason of each failure.
 * @returns {Promise<void>}
 */
export async function poll(url, intervalMs, show, fail) {
  for (;;) {
    const isActive = !isPaused && !document.hidden;
    if (isActive) {
      const result = await download(url);
      if ("reason" in result) fail?.(result.reason);
      else if (!isPaused) show(result.body);
    }
    await sleep(isActive ? intervalMs : 250);
  }
}

/**
 * @param {number} ms
 * @returns {Promise<void>}
 */
function sleep(ms) {
  return new Promise((resolve) => setTimeout(resolve, ms));
}

/**
 * @param {string} url
 * @returns {Promise<{ body: string } | { reason: string }>}
 */
async function download(url) {
  try {
    const headers = { "tinykv-refresh": "1" };
    const response = await fetch(url, { headers, signal: AbortSignal.timeout(TIMEOUT_MS) });
    if (response.ok) return { body: await response.text() };
    return { reason: `responds with the HTTP status ${response.status}` };
  } catch {
    return { reason: "does not respond" };
  }
}

/**
 * Changes `current` and its descendants to match `wanted`.
 *
 * @param {Node} current
 * @param {Node} wanted
 * @returns {void}
 */
function patch(current, wanted) {
  if (!(current instanceof Element && wanted instanceof Element)) {
    if (current.nodeValue !== wanted.nodeValue) current.nodeValue = wanted.nodeValue;
    return;
  }
  if (current.hasAttribute("data-keep")) return;
  for (const { name } of [...current.attributes]) {
    if (!wanted.hasAttribute(name)) current.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) {
    if (current.getAttribute(name) !== value) current.setAttribute(name, value);
  }
  patchChildren(current, wanted);
}

/**
 * Pairs children by their ID or `data-key`, or in order if they have neither.
 *
 * @param {Element} current
 * @param {Element} wanted
 * @returns {void}
 */
function patchChildren(current, wanted) {
  /** @type {(node: Node) => string} */
  const keyOf = (node) => 
    node instanceof Element ? `${node.nodeName}#${node.id}#${node.getAttribute("data-key")}` : "";
  const old = Map.groupBy(current.children, keyOf);
  const children = [...wanted.childNodes];
  const twins = children.map((child) => old.get(keyOf(child))?.shift());
  for (const leftover of [...old.values()].flat()) leftover.remove();

  let next = current.firstChild;
  children.forEach((child, index) => {
    const twin = twins[index];
    if (child instanceof Element) next = removeText(next);
    else if (next?.nodeType === child.nodeType) {
      patch(next, child);
      next = next.nextSibling;
      return;
    }
    if (twin) patch(twin, child);
    else if (child instanceof Element && child.id) child.classList.add("added");
    // A move would take the focus or the selection away, so the rows before the twin move instead.
    while (twin && next && next !== twin && isInUse(twin) && precedes(next, twin)) {
      next = removeText(next.nextSibling);
    }
    if (twin && twin === next) next = twin.nextSibling;
    else current.insertBefore(twin ?? child, next);
  });
  removeText(next);
}

/**
 * @param {Element} element
 * @returns {boolean} Whether the element contains the focus or the start of the selection.
 */
function isInUse(element) {
  const anchor = getSelection()?.anchorNode ?? null;
  return element.contains(document.activeElement) || element.contains(anchor);
}

/**
 * @param {Node} first
 * @param {Node} second
 * @returns {boolean}
 */
function precedes(first, second) {
  return (first.compareDocumentPosition(second) & Node.DOCUMENT_POSITION_FOLLOWING) !== 0;
}

/**
 * @param {ChildNode | null} first
 * @returns {ChildNode | null} The first element from `first` on. The text before it is removed.
 */
function removeText(first) {
  let node = first;
  while (node && !(node instanceof Element)) {
    const text = node;
    node = node.nextSibling;
    text.remove();
  }
  return node;
}

/**
 * Replaces the server's UTC times with local times.
 *
 * @param {Document} page
 * @returns {void}
 */
function localizeTimes(page) {
  for (const time of page.querySelectorAll("time")) {
    const date = new Date(time.dateTime);
    const day = date.toLocaleDateString("en-GB", { day: "numeric", month: "short" });
    time.textContent = `${day}, ${clock(date.getTime())}`;
  }
}

/**
 * @param {string} html
 * @returns {void}
 */
function showPage(html) {
  const wanted = new DOMParser().parseFromString(html, "text/html");
  // Only a reload can exchange the scripts, which differ on an error page and after an upgrade.
  const scripts = (/** @type {Document} */ page) =>
    `${page.documentElement.dataset.assets} ${page.scripts.length}`;
  if (scripts(wanted) !== scripts(document)) {
    location.reload();
    return;
  }

  localizeTimes(wanted);
  patch(document.body, wanted.body);
  receivedAt = Date.now();
  failure = "";
  markWideTables();
  showAge();
}

/**
 * @param {string} reason
 * @returns {void}
 */
function showFailure(reason) {
  failure = reason;
  showAge();
}

/**
 * Shows the age of the data. Once the data is stale, the page no longer claims any health.
 *
 * @returns {void}
 */
function showAge() {
  const { ageMs, staleMs, status = "" } = document.body.dataset;
  const ms = Number(ageMs) + sinceReceived();
  const isStale = failure !== "" || ms > Number(staleMs);
  const shown = isPaused ? "Paused" : isStale ? "Stale" : status;

  document.documentElement.classList.toggle("stale", isStale);
  element("#live").dataset.status = shown;
  setText("#status", shown);
  setText("#age", `${age(ms)} old`);
  if (isStale) {
    element("#health").className = "badge neutral";
    setText("#health", "Health unknown");
  }

  const since = clock(receivedAt - Number(ageMs));
  const cause = failure || "has sent nothing newer";
  element("#offline").hidden = shown !== "Stale";
  if (shown === "Stale") setText("#offline", `This data is from ${since}. The scheduler ${cause}.`);
}

/**
 * Writes only a changed text, so that a screen reader does not repeat it.
 *
 * @param {string} selector
 * @param {string} text
 * @returns {void}
 */
function setText(selector, text) {
  if (element(selector).textContent !== text) element(selector).textContent = text;
}

/**
 * Marks the tables that have columns beyond the edge of the screen.
 *
 * @returns {void}
 */
function markWideTables() {
  for (const box of document.querySelectorAll(".scroll")) {
    box.classList.toggle("wide", box.scrollWidth > box.clientWidth);
  }
}

/** @returns {void} */
function switchTheme() {
  const { dataset } = document.documentElement;
  const isDark = dataset.theme ? dataset.theme === "dark" : prefersDark.matches;
  dataset.theme = isDark ? "light" : "dark";
  try {
    localStorage.setItem("tinykv-theme", dataset.theme);
  } catch {
    // The browser forbids storage, so the choice lasts for this page only.
  }
}

/** @returns {void} */
function switchPause() {
  isPaused = !isPaused;
  showAge();
}

/**
 * The slash key focuses the search field. The arrow keys move along the region map.
 *
 * @param {KeyboardEvent} event
 * @returns {void}
 */
function onKey(event) {
  const { target, key } = event;
  if (!(target instanceof Element) || target.matches("input, select")) return;
  if (event.ctrlKey || event.metaKey || event.altKey) return;
  const isOnMap = target.matches("#map a");
  let next = null;
  if (key === "/") next = document.querySelector("[type=search]");
  if (isOnMap && key === "ArrowLeft") next = target.previousElementSibling;
  if (isOnMap && key === "ArrowRight") next = target.nextElementSibling;
  if (!(next instanceof HTMLElement)) return;
  event.preventDefault();
  next.focus();
}

element("#controls").hidden = false;
element("#theme").addEventListener("click", switchTheme);
element("#live").addEventListener("click", switchPause);
document.addEventListener("keydown", onKey);
document.addEventListener("visibilitychange", showAge);
addEventListener("resize", markWideTables);
localizeTimes(document);
markWideTables();
showAge();
setInterval(showAge, 500);
sleep(REFRESH_MS).then(() => poll(location.href, REFRESH_MS, showPage, showFailure));
