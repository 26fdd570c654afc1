// Runs the Node.js example, and compares its output with the manual.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { readFileSync } from "node:fs";
import test from "node:test";

import { Cluster } from "./cluster.js";

const ROOT = new URL("../../", import.meta.url);

test("the example prints what the manual shows", async (t) => {
  const cluster = new Cluster(process.env.TINYKV);
  t.after(() => cluster.stop());
  await cluster.start("scheduler", ["http.data-api=true"]);
  await cluster.start("store", []);
  const [scheduler] = cluster.schedulers();

  const manual = readFileSync(new URL("docs/clients/http.md", ROOT), "utf8");
  const [, script, expected] = /\$ node (\S+) \S+\n([^`]+)/.exec(manual);
  const options = { cwd: ROOT, encoding: "utf8", timeout: 60_000 };
  assert.equal(execFileSync(process.execPath, [script, scheduler], options), expected);
});
