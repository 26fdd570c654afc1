// Keeps a page current, and provides the theme switch and the keyboard shortcuts.
//
// The script fetches the page again and patches the differences into the document, so the focus,
// the scroll positions and typed text survive. Elements with `data-keep` belong to scripts, and
// the patch leaves them alone.

import { clock } from "./format.js";

const REFRESH_MS = 2000;
const TIMEOUT_MS = 15000;
const prefersDark = matchMedia("(prefers-color-scheme: dark)");
let isPaused = false;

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
  new MutationObserver(redraw).observe(document.documentElement, { attributes: true });
}

/**
 * Fetches `url` repeatedly while the page is visible and not paused.
 *
 * @param {string} url
 * @param {number} intervalMs
 * @param {(body: string | null) => void} show Receives each response, or null for a failure.
 * @returns {Promise<void>}
 */
export async function poll(url, intervalMs, show) {
  for (;;) {
    const isActive = !isPaused && !document.hidden;
    if (isActive) {
      const body = await download(url);
      if (!isPaused) show(body);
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
 * @returns {Promise<string | null>} The body, or null if the request fails.
 */
async function download(url) {
  try {
    const headers = { "tinykv-refresh": "1" };
    const response = await fetch(url, { headers, signal: AbortSignal.timeout(TIMEOUT_MS) });
    return response.ok ? await response.text() : null;
  } catch {
    return null;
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
 * Pairs children by ID, or in order if they have none. A child that stays in place is not moved,
 * because a move would take its focus away.
 *
 * @param {Element} current
 * @param {Element} wanted
 * @returns {void}
 */
function patchChildren(current, wanted) {
  /** @type {(node: Node) => string} */
  const keyOf = (node) => `${node.nodeName}#${node instanceof Element ? node.id : ""}`;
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
    if (twin && twin === next) next = twin.nextSibling;
    else current.insertBefore(twin ?? child, next);
  });
  removeText(next);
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
 * @param {string | null} html
 * @returns {void}
 */
function showPage(html) {
  element("#offline").hidden = html !== null;
  if (html === null) return;
  // A patch would destroy a selection that the user is about to copy.
  if (getSelection()?.isCollapsed === false) return;
  const wanted = new DOMParser().parseFromString(html, "text/html");
  localizeTimes(wanted);
  // A page and its error page may have different scripts, which only a reload can exchange.
  if (wanted.scripts.length !== document.scripts.length) location.reload();
  else patch(document.body, wanted.body);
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
  element("#live").textContent = isPaused ? "Paused" : "Live";
  element("#live").classList.toggle("paused", isPaused);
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
localizeTimes(document);
sleep(REFRESH_MS).then(() => poll(location.href, REFRESH_MS, showPage));
