// Drives every page of the dashboard in headless Chromium, during a split and a failover.
//
// The tests are the stages of one scenario. Each page stays open in its own tab, so every check
// after the first stage also tests the live updates.
//
// TINYKV names the binary, and CHROMIUM names the browser if it is not `chromium` on the PATH. If
// SCREENSHOTS names a directory, the stages save pictures of every page in both themes there.

import assert from "node:assert/strict";
import { existsSync } from "node:fs";
import { delimiter, join } from "node:path";
import { after, afterEach, before, test } from "node:test";
import { chromium } from "playwright-core";
import { Cluster } from "./cluster.js";

const HOSTILE = "<script>alert(1)</script>";
const LABEL = "<img/src=x/onerror=alert(2)>";
const SCRIPTS = "हिन्दी/ผู้ใช้/தமிழ்";
const PAGES = [
  "", "workload", "nodes", "regions", "heatmap", "transactions", "events", "settings",
];
const FAST_REPORTS = [
  "raftstore.pd-heartbeat-tick-interval=1s",
  "raftstore.pd-store-heartbeat-tick-interval=1s",
];

const cluster = new Cluster(process.env.TINYKV);
const tabs = {};
/** Console messages, exceptions, dialogs and requests to other hosts. */
const complaints = [];
let browser;
let context;
let base;

function findChromium() {
  const paths = process.env.PATH.split(delimiter).map((dir) => join(dir, "chromium"));
  const path = process.env.CHROMIUM ?? paths.find((path) => existsSync(path));
  assert.ok(path, "Chromium is not on the PATH: install it, or set CHROMIUM");
  return path;
}

async function open(path, viewport) {
  const page = await context.newPage();
  if (viewport) await page.setViewportSize(viewport);
  page.on("console", (message) => complaints.push(`${page.url()}: ${message.text()}`));
  page.on("pageerror", (error) => complaints.push(`${page.url()}: ${error.stack}`));
  page.on("dialog", (dialog) => complaints.push(`${page.url()}: dialog ${dialog.message()}`));
  page.on("request", (request) => {
    if (!request.url().startsWith(base)) complaints.push(`foreign request ${request.url()}`);
  });
  await page.goto(path ? `${base}/${path}` : base);
  return page;
}

/** Waits until an element that matches `selector` contains `text`. */
async function shows(page, selector, text) {
  try {
    await page.locator(selector, { hasText: text }).first().waitFor();
  } catch {
    assert.fail(`no ${selector} with ${text} in:\n${await page.locator("body").innerText()}`);
  }
}

/** Waits until the page has been patched with a newer response. */
async function nextUpdate(page) {
  const shown = await page.locator("body").getAttribute("data-now-ms");
  await page.locator(`body:not([data-now-ms="${shown}"])`).waitFor();
}

async function screenshots(stage) {
  if (!process.env.SCREENSHOTS) return;
  for (const [name, page] of Object.entries(tabs)) {
    for (const colorScheme of ["dark", "light"]) {
      await page.emulateMedia({ colorScheme });
      const file = `${stage}-${name || "overview"}-${colorScheme}.png`;
      await page.screenshot({ path: join(process.env.SCREENSHOTS, file), animations: "disabled" });
    }
  }
}

async function pd(path) {
  return (await fetch(new URL(`/pd/api/v1/${path}`, base))).json();
}

before(async () => {
  for (const name of ["first", "second", "third"]) {
    await cluster.start("scheduler", [`node.name=${name}`]);
  }
  // The first member is the leader, so a follower serves the pages.
  base = `http://${cluster.schedulers()[1]}/dashboard`;
  browser = await chromium.launch({ executablePath: findChromium() });
  context = await browser.newContext({ viewport: { width: 1440, height: 900 } });
  context.setDefaultTimeout(90_000);
});

after(async () => {
  await browser?.close();
  cluster.stop();
});

afterEach(() => assert.deepEqual(complaints.splice(0), []));

test("every page opens on a cluster without stores", async () => {
  for (const name of PAGES) tabs[name] = await open(name);
  await shows(tabs.nodes, "#schedulers", "third");
  await shows(tabs.nodes, "main", "No store has joined");
  await shows(tabs.settings, "tr[id='node.name']", "second");
  await shows(tabs[""], "#range", "nothing is recorded yet");
  await screenshots("new");
});

test("an unknown page says so, and does not blame the scheduler", async () => {
  const page = await open("nope");
  assert.match(complaints.pop(), /404/);
  await nextUpdate(page);
  await shows(page, "h1", "Not found");
  assert.ok(await page.locator("#offline").isHidden());
  await page.close();
});

test("stores appear, and their labels stay text", async () => {
  for (const zone of ["east", "west", LABEL]) {
    await cluster.start("store", [`node.labels=zone=${zone}`, ...FAST_REPORTS]);
  }
  await shows(tabs.nodes, "#stores .tag", `zone=${LABEL}`);
  await shows(tabs.nodes, "#stores .zone", `zone=${LABEL} · 1 store`);
  await shows(tabs.regions, "#regions .replica:nth-child(3).follower", /\d/);
  await shows(tabs[""], "#health", "Cluster healthy");
  await screenshots("empty");
});

test("a split appears, and its key stays text", async () => {
  await cluster.run("put", HOSTILE, "value");
  const [region] = (await pd("regions")).regions;
  tabs.region = await open(`regions/${region.id}`);
  await tabs.regions.locator("[type=search]").fill("typed text");
  await cluster.run("operators", "split", String(region.id), HOSTILE);
  await shows(tabs.regions, "#regions td.key", HOSTILE);
  await shows(tabs.regions, "#map span", HOSTILE);
  await shows(tabs.region, "td.key", HOSTILE);
  await shows(tabs.events, ".timeline li", HOSTILE);
  assert.equal(await tabs.regions.locator("#map a").count(), 2);
  assert.equal(await tabs.regions.locator("[type=search]:focus").inputValue(), "typed text");
});

test("keys appear as typed and in full, and new events leave the focus alone", async () => {
  const link = tabs.events.locator(".timeline li", { hasText: HOSTILE }).locator("a").first();
  await link.focus();

  const key = SCRIPTS.repeat(4);
  const [{ id }] = await cluster.run("regions", key);
  await cluster.run("operators", "split", String(id), key);
  await shows(tabs.events, ".timeline li", SCRIPTS);
  await shows(tabs.events, ".timeline li:has(a:focus)", HOSTILE);

  const page = await open(`regions?q=${key}`);
  await shows(page, "#regions tr:has(.match)", /has this key\s*हिन्दी\/ผู้ใช้\/தமிழ்[^\\]*…/);
  await page.locator("#regions a").click();
  await shows(page, "td.key", key);
  await page.close();
});

test("a selection neither stops the updates nor moves to another row", async () => {
  const page = tabs.transactions;
  cluster.background(["shell"], "begin pessimistic\nput a 1\nput b 1\nput c 1\n");
  await shows(page, "#locks .name", /a\s*b\s*c/);
  cluster.background(["shell"], "begin pessimistic\nput d 1\n");
  const commands = page.locator("#locks .command code");
  await commands.nth(1).click();
  const [first, second] = await commands.allTextContents();

  // Each command is run as the page shows it.
  const end = async (command) => {
    await cluster.run(...command.split(" ").slice(1), "--yes");
    await commands.filter({ hasText: command }).waitFor({ state: "detached" });
  };
  await end(first);
  assert.equal(await page.evaluate(() => getSelection().toString()), second);
  await end(second);
});

test("a scan shows its time, and measuring again scans again", async () => {
  await cluster.run("put", "first/1", "value");
  const page = await open("workload?measure=yes");
  await shows(page, "#space", "first/");
  await shows(page, "#measured", /not live\s*measured/);

  const button = page.getByRole("button", { name: "Measure" });
  for (const [prefix, again] of [
    ["second/", () => button.click()],
    ["third/", () => button.click()],
    ["fourth/", () => page.reload()],
  ]) {
    await cluster.run("put", `${prefix}1`, "value");
    await again();
    await shows(page, "#space", prefix);
  }
  assert.notEqual(await page.locator("#status").textContent(), "Live");
  await page.close();
});

test("locks and waits appear", async () => {
  const lock = `begin pessimistic\nput ${HOSTILE} value\n`;
  cluster.background(["shell"], lock);
  await shows(tabs.transactions, "#locks .key", HOSTILE);
  cluster.background(["shell", "--keep-going", "--timeout", "5m"], lock.repeat(50));
  await shows(tabs.transactions, "#waits .edge text", "</script>");
});

test("traffic appears in the charts and the heatmap", async () => {
  const load = "--rate 200 --seconds 600 --keys 2000 --distribution zipfian --across-regions 24";
  cluster.background(["bench", "txn-mixed", "--keep", ...load.split(" ")]);
  await shows(tabs[""], "#throughput .u-value", /^[1-9]\d+(\.\d+)?$/);
  await shows(tabs[""], "#latency .u-value", /\d [mµ]s/);
  await shows(tabs.heatmap, "#busiest td", "KiB/s");
  await shows(tabs.heatmap, "#heatmap .scale", "KiB/s");
  await shows(tabs.nodes, "#stores td", /\d [mµ]s/);
  await screenshots("busy");
});

test("a short history and a cut list say so, and a hot key names its client", async () => {
  await shows(tabs[""], "#range", /only the last .* are recorded/);
  await shows(tabs.heatmap, "#span", /recorded for the last \d/);
  await shows(tabs.workload, "#busy-keys header", "only the first 10");
  await shows(tabs.workload, "#busy-keys [data-label='Heaviest client']", /127\.0\.0\.1:\d+/);
});

test("the answers are one click from the overview, and need no scrolling on a phone", async () => {
  const page = await open("", { width: 390, height: 800 });
  await page.getByRole("link", { name: "Space by prefix" }).click();
  await shows(page, "#busy-keys td:first-child", /\w/);
  await shows(page, "#costly-reads [data-label=Returned]", /\d/);

  const prefix = page.locator("#space td:first-child a").first();
  const text = await prefix.textContent();
  await prefix.click();
  await page.waitForURL(/prefix=/);
  await shows(page, "#space td:first-child a", text);

  const widths = (boxes) => boxes.map((box) => box.scrollWidth - box.clientWidth);
  assert.equal(Math.max(...(await page.locator("html, .scroll").evaluateAll(widths))), 0);
  await page.close();
});

test("every node has an uptime and its own lines, in the selected time range", async () => {
  const page = await open("nodes");
  await page.getByRole("link", { name: "24h" }).click();
  await shows(page, "#range [aria-current]", "24h");
  await shows(page, "#stores .uptime", /\d/);
  await shows(page, "#schedulers .uptime", /\d/);
  // The legend lists the time, three stores and three schedulers.
  await shows(page, "#cpu_cores .u-series:nth-child(7)", /Scheduler.*\d %/);
  await shows(page, "#sent_bytes .u-series", /Store.*\d [KM]iB/);
  await shows(page, "#received_bytes .u-series", /Store.*\d [KM]iB/);
  await page.close();
});

test("the pages fit a laptop and a phone", async () => {
  const overflows = (boxes) => boxes.some((box) => box.scrollWidth > box.clientWidth);
  // On a phone, tables scroll within the page.
  for (const [width, selector] of [[1300, "html, .scroll"], [420, "html"]]) {
    for (const name of ["", "workload", "nodes", "regions", "heatmap"]) {
      const page = await open(name, { width, height: 900 });
      assert.ok(!(await page.locator(selector).evaluateAll(overflows)), `/${name} at ${width} px`);

      const isHinted = (boxes) =>
        boxes.every((box) => box.matches(".wide") === box.scrollWidth > box.clientWidth);
      assert.ok(await page.locator(".scroll").evaluateAll(isHinted), `/${name} at ${width} px`);

      const tiles = page.locator("#totals > div");
      const tops = await tiles.evaluateAll((tiles) => tiles.map((tile) => tile.offsetTop));
      const inRow = (top) => tops.filter((other) => other === top).length;
      assert.equal(inRow(tops.at(-1)), inRow(tops[0]), "the last row of tiles should be full");
      await page.close();
    }
  }
});

test("the keyboard reaches the search, the map, the heatmap and the theme", async () => {
  const page = await open("regions");
  await page.keyboard.press("/");
  await page.keyboard.type(`${HOSTILE}!`);
  await page.keyboard.press("Enter");
  await page.locator("#map a.found").waitFor();
  assert.equal(await page.locator("#regions td.key").first().innerText(), HOSTILE);

  await page.locator("#map a").first().focus();
  await page.keyboard.press("ArrowRight");
  const target = await page.locator("#map a:focus").getAttribute("href");
  await page.keyboard.press("Enter");
  await page.waitForURL((url) => url.pathname === target);

  await page.goto(`${base}/heatmap`);
  await shows(page, "#heatmap .scale", "0 to");
  await page.locator("canvas").press("ArrowDown");
  await shows(page, "#heatmap output", "(start) to");
  await page.keyboard.press("Enter");
  await shows(page, "#replicas", "leader");

  const background = () => page.evaluate(() => getComputedStyle(document.body).backgroundColor);
  const light = await background();
  await page.locator("#theme").press("Enter");
  await page.reload();
  assert.notEqual(await background(), light);
  await page.evaluate(() => localStorage.clear());
  await page.close();
});

test("a paused scheduler makes every page stale, and leaves an event", async () => {
  await cluster.paused(new URL(base).host, async () => {
    for (const page of Object.values(tabs)) {
      await shows(page, "#live", /Stale\s*\d+s old/);
      await shows(page, "#health", "Health unknown");
    }
  });
  await shows(tabs.events, ".timeline li", /scheduler \d+ was paused/);
  await shows(tabs.events, "#status", "Live");
});

test("every page follows a failover of a store and of the scheduler leader", async () => {
  const [{ leader }] = (await pd("regions")).regions;
  const { store } = await pd(`store/${leader.store_id}`);
  const schedulerLeader = async () => new URL((await pd("leader")).client_urls[0]).host;
  // On a busy machine, the member that serves the pages may have won an election.
  while ((await schedulerLeader()) === new URL(base).host) {
    await cluster.run("scheduler", "transfer");
  }
  const scheduler = await schedulerLeader();
  await Promise.all([cluster.kill(store.address), cluster.kill(scheduler)]);

  await shows(tabs.nodes, `#store-${store.id} .badge`, /unreachable|disconnected/);
  await shows(tabs.nodes, "#schedulers .badge", "unreachable");
  await shows(tabs.nodes, "#schedulers .badge", "leader");
  await shows(tabs[""], "#problems .notice:has(.remedy)", `store ${store.id}`);
  await shows(tabs.regions, "#regions .replica.down", String(store.id));
  await shows(tabs.events, ".timeline li", HOSTILE);
  for (const page of Object.values(tabs)) await shows(page, "#health", /\d problems/);
  assert.ok(await tabs.regions.locator("#offline").isHidden());
  await shows(tabs[""], "#totals .part", "2 of 3 stores");
  await shows(tabs.transactions, "#status", "Incomplete");
  await screenshots("degraded");
});

test("a count of regions leads to those regions", async () => {
  const page = await open("");
  await page.locator("#totals div", { hasText: "Under-replicated" }).locator("a").click();
  await page.locator("#regions tr", { hasText: "under-replicated" }).locator("a").first().click();
  await shows(page, "#voters", "2 of 3");
  await page.close();
});

test("every page reports the loss of the scheduler quorum", async () => {
  await cluster.kill(cluster.schedulers().find((address) => address !== new URL(base).host));
  for (const page of Object.values(tabs)) await shows(page, "#health", "Scheduler unavailable");
  await screenshots("lost");
});

test("a stopped scheduler leaves a warning that does not scroll away", async () => {
  const page = tabs.settings;
  await cluster.kill(new URL(base).host);
  await shows(page, "#offline", /This data is from [\d:]+\. The scheduler does not respond/);
  await shows(page, "#status", "Stale");
  await page.locator("tr").last().scrollIntoViewIfNeeded();
  assert.equal((await page.locator(".page > header").boundingBox()).y, 0);

  await context.close();
  const unexpected = complaints.splice(0).filter((text) => !text.includes("net::ERR_"));
  assert.deepEqual(unexpected, []);
});
