// Runs tinykv processes on loopback ports for the browser test.

import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, openSync, readFileSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { promisify } from "node:util";

const ANY_PORT = "127.0.0.1:0";

export class Cluster {
  /** Each running node's process and the addresses that it printed. */
  nodes = [];
  #children = [];
  #dir = mkdtempSync(join(tmpdir(), "tinykv-browser-"));

  constructor(binary) {
    this.binary = binary;
    process.on("exit", () => this.stop());
  }

  /** Starts a process with one role, and waits until it is ready. */
  async start(role, settings) {
    const name = join(this.#dir, `${role}-${this.#children.length}`);
    const args = ["start", "-o", "json", "--roles", role, "--data", name];
    if (role === "store") args.push("--addr", ANY_PORT, "--status-addr", ANY_PORT);
    else args.push("--scheduler-addr", ANY_PORT);
    if (0 < this.nodes.length) args.push(role === "store" ? "-e" : "--join", this.endpoints());
    args.push(...settings.flatMap((setting) => ["--config", setting]));
    const stdio = ["ignore", "pipe", openSync(`${name}.log`, "w")];
    const child = spawn(this.binary, args, { stdio });
    this.#children.push(child);
    for await (const line of createInterface(child.stdout)) {
      this.nodes.push({ child, ...JSON.parse(line) });
      return;
    }
    throw new Error(`${role} did not start: ${readFileSync(`${name}.log`)}`);
  }

  schedulers() {
    return this.nodes.filter((node) => node.scheduler).map((node) => node.scheduler);
  }

  endpoints() {
    return this.schedulers().join(",");
  }

  /** Runs a command, and returns its JSON output with one element per line. */
  async run(...args) {
    const all = ["-e", this.endpoints(), "-o", "json", ...args];
    const { stdout } = await promisify(execFile)(this.binary, all);
    return stdout.split("\n").filter(Boolean).map((line) => JSON.parse(line));
  }

  /** Starts a command that runs until the cluster stops, and writes `input` to it. */
  background(args, input = "") {
    const stdio = ["pipe", "ignore", "ignore"];
    const child = spawn(this.binary, ["-e", this.endpoints(), ...args], { stdio });
    this.#children.push(child);
    child.stdin.write(input);
  }

  #node(address) {
    return this.nodes.find((node) => [node.scheduler, ...node.stores].includes(address));
  }

  /** Suspends the process that listens on `address` while `action` runs. */
  async paused(address, action) {
    const { child } = this.#node(address);
    child.kill("SIGSTOP");
    try {
      await action();
    } finally {
      child.kill("SIGCONT");
    }
  }

  /** Kills the process that listens on `address` with SIGKILL. */
  async kill(address) {
    const node = this.#node(address);
    this.nodes = this.nodes.filter((other) => other !== node);
    node.child.kill("SIGKILL");
    await once(node.child, "exit");
  }

  stop() {
    for (const child of this.#children) child.kill("SIGKILL");
    rmSync(this.#dir, { recursive: true, force: true, maxRetries: 5 });
  }
}
