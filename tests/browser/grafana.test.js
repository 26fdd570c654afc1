// Runs every query of the Grafana dashboard on a real Prometheus that scrapes a busy cluster.
//
// TINYKV names the binary, and PROMETHEUS names the server if it is not `prometheus` on the PATH.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { after, before, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Cluster } from "./cluster.js";

const DASHBOARD = JSON.parse(readFileSync(new URL("../../docs/grafana.json", import.meta.url)));
const ATTEMPTS_MAX = 120;

const cluster = new Cluster(process.env.TINYKV);
const dir = mkdtempSync(join(tmpdir(), "tinykv-prometheus-"));
/** The value of each variable, as Grafana substitutes it if "All" is selected. */
const variables = { __rate_interval: "1m" };
let prometheus;
let address;

/** Returns an unused address. Older versions of Prometheus do not log the port that they chose. */
async function freeAddress() {
  const server = createServer().listen(0, "127.0.0.1");
  await once(server, "listening");
  const { port } = server.address();
  await once(server.close(), "close");
  return `127.0.0.1:${port}`;
}

/** Starts Prometheus with the targets of each job, and waits until it is ready. */
function startPrometheus(jobs) {
  const scrape_configs = Object.entries(jobs).map(([job_name, targets]) => {
    return { job_name, scrape_interval: "1s", static_configs: [{ targets }] };
  });
  writeFileSync(join(dir, "prometheus.yml"), JSON.stringify({ scrape_configs }));

  const args = ["--config.file=prometheus.yml", "--storage.tsdb.path=data"];
  args.push(`--web.listen-address=${address}`);
  prometheus = spawn(process.env.PROMETHEUS ?? "prometheus", args, { cwd: dir });
  return new Promise((resolve, reject) => {
    let log = "";
    prometheus.on("error", reject);
    prometheus.on("close", () => reject(new Error(`Prometheus exited:\n${log}`)));
    createInterface(prometheus.stderr).on("line", (line) => {
      log += `${line}\n`;
      if (line.includes("Server is ready")) resolve();
    });
  });
}

/** Repeats a query until `isReady` accepts its series, and returns the series. */
async function query(expr, isReady) {
  const query = expr.replace(/\$(\w+)/g, (_, name) => variables[name] ?? assert.fail(name));
  const url = `http://${address}/api/v1/query?${new URLSearchParams({ query })}`;
  for (let attempt = 1; ; attempt++) {
    const response = await (await fetch(url)).json();
    const details = `${query}: ${JSON.stringify(response)}`;
    assert.ok(response.status === "success" && !response.warnings, details);
    if (isReady(response.data.result)) return response.data.result;
    assert.ok(attempt < ATTEMPTS_MAX, details);
    await sleep(500);
  }
}

/** Writes and compacts a few MiB, because a store has no write capacity before a large compaction. */
async function compact() {
  const pair = (_, key) =>
    JSON.stringify({ key: `large/${key}`, value: randomBytes(2000).toString("hex") });
  const file = join(dir, "large.jsonl");
  writeFileSync(file, Array.from({ length: 1000 }, pair).join("\n"));
  await cluster.run("import", file);

  for (const status of cluster.nodes.flatMap((node) => node.status)) {
    assert.ok((await fetch(`http://${status}/compact`, { method: "POST" })).ok);
  }
}

before(async () => {
  for (const name of ["a", "b", "c"]) await cluster.start("scheduler", [`node.name=${name}`]);
  for (const name of ["a", "b", "c"]) await cluster.start("store", [`node.name=${name}`]);
  await compact();
  cluster.background("bench txn-mixed --rate 50 --seconds 600 --keys 200".split(" "));
  address = await freeAddress();
  await startPrometheus({
    "tinykv-scheduler": cluster.schedulers(),
    "tinykv-store": cluster.nodes.flatMap((node) => node.status),
  });
});

after(() => {
  prometheus?.kill("SIGKILL");
  cluster.stop();
  rmSync(dir, { recursive: true, force: true, maxRetries: 5 });
});

for (const variable of DASHBOARD.templating.list.filter(({ type }) => type === "query")) {
  test(`the variable ${variable.name} covers all nodes`, async () => {
    const [, selector, label] = variable.query.match(/^label_values\((.*), (\w+)\)$/);
    const series = await query(selector, (series) => series.length === cluster.nodes.length);
    variables[variable.name] = series.map(({ metric }) => metric[label]).join("|");
  });
}

for (const panel of DASHBOARD.panels.filter(({ targets }) => targets)) {
  test(`the panel "${panel.title}" has data and distinct legends`, async () => {
    for (const { expr, legendFormat = "" } of panel.targets) {
      const hasNumber = (series) => series.some(({ value }) => Number.isFinite(Number(value[1])));
      const legends = (await query(expr, hasNumber)).map(({ metric }) =>
        legendFormat.replace(/{{(\w+)}}/g, (_, label) => metric[label] ?? assert.fail(label)),
      );
      assert.deepEqual(legends, [...new Set(legends)]);
    }
  });
}
