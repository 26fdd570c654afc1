// This program tests `tinykv copy` and the other commands against a proxy that behaves like TiKV and PD.
// It needs two empty one-node clusters in the given API mode, and exits with status 0 if all checks pass.
//
// Usage: tikvproxy TINYKV v1|v1ttl|v2 raw|txn SOURCE_HOST:PORT TARGET_HOST:PORT
package main

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"strings"

	"github.com/pingcap/kvproto/pkg/pdpb"
)

type test struct {
	binary, api, keys, source, target string
	proxy                             *proxy
}

func main() {
	if len(os.Args) != 6 {
		fail("usage: tikvproxy TINYKV v1|v1ttl|v2 raw|txn SOURCE_HOST:PORT TARGET_HOST:PORT")
	}
	t := test{binary: os.Args[1], api: os.Args[2], keys: os.Args[3], source: os.Args[4], target: os.Args[5]}
	t.proxy = startProxy(t.api, t.source)

	t.checkCopy()
	t.checkModesAreNotGuessed()
	t.checkOperatorCommandsAreRejected()
	if t.api == "v1" {
		t.checkDataCommands()
		t.checkBench()
	}
	if t.keys == "raw" && t.api != "v1" {
		t.checkTTL()
	}
	if t.api == "v1ttl" {
		t.checkTsoWait()
	}
	fmt.Printf("ok: copy of %s keys in API mode %s\n", t.keys, t.api)
}

func (t test) checkCopy() {
	scope := " --" + t.keys
	if t.api == "v2" {
		t.run(t.source, "keyspaces create shop", 0, "")
		scope += " --keyspace shop"
	} else if t.keys == "raw" {
		scope += " --cf write"
	}
	for n := range 6 {
		t.run(t.source, fmt.Sprintf("put k%d old%s", n, scope), 0, "")
	}
	t.copy("", 0, "6 written")

	t.run(t.source, "put k1 new"+scope, 0, "")
	t.run(t.source, "delete k5"+scope, 0, "")
	t.copy("--verify", 8, "2 different")
	t.copy("--overwrite --yes", 0, "1 written, 1 removed")
	if t.run(t.source, "export"+scope, 0, "new") != t.run(t.target, "export"+scope, 0, "new") {
		fail("the clusters differ after the copy")
	}
}

func (t test) checkModesAreNotGuessed() {
	from := "copy --from " + t.proxy.address
	t.run(t.source, from, 2, "the same cluster")
	t.run(t.target, from, 2, "--api")
	for _, api := range []string{"v1", "v1ttl", "v2"} {
		if api != t.api {
			t.run(t.target, from+" --raw --api "+api, 7, "is "+t.api+", not "+api)
		} else if api == "v1" {
			t.run(t.target, from+" --api v1", 2, "--raw or --txn")
		}
	}

	dir := must(os.MkdirTemp("", "tikvproxy"))
	defer os.RemoveAll(dir)
	t.run(t.proxy.address, "backup "+dir, 7, "not a tinykv cluster")
	t.run(t.proxy.address, "export", 7, "not a tinykv cluster")
	if t.api == "v1" && t.keys == "txn" {
		t.run(t.proxy.address, "export --txn", 0, "k1")
	}
}

func (t test) checkOperatorCommandsAreRejected() {
	for _, line := range []string{
		"status", "stores", "regions --raw", "scheduler", "locks", "top", "barriers", "keyspaces", "verify",
		"gc --life-time 1h", "level", "key-mode", "config set gc.life-time=1h",
	} {
		t.run(t.proxy.address, line, 7, "TK4109")
	}
}

func (t test) checkDataCommands() {
	pd, kind := t.proxy.address, " --"+t.keys
	t.run(pd, "put plain value"+kind, 0, "")
	t.run(pd, "get plain"+kind, 0, "value")
	t.run(pd, "scan --prefix p --reverse"+kind, 0, "value")

	t.run(pd, "scan a --reverse"+kind, 7, "TiKV")
	t.run(pd, "delete --raw --prefix p --yes", 7, "TiKV")
	t.run(pd, "watch --prefix p"+kind, 7, "TiKV")
	t.run(pd, "get plain"+kind, 0, "value")
}

func (t test) checkBench() {
	bench := "bench ycsb-a --keys 10 --clients 2 --seconds 1 --warmup 0"
	t.run(t.proxy.address, bench, 2, "--over raw or --over txn")
	t.run(t.proxy.address, bench+" --over "+t.keys, 0, "deleting the benchmark's keys")
	if count := t.run(t.source, "count --prefix tinykv-bench:", 0, ""); count != "0\n" {
		fail("the benchmark has left keys: " + count)
	}
}

func (t test) checkTTL() {
	t.run(t.source, "put session 1 --ttl 1h --raw", 0, "")
	t.copy("", 0, "1 written")
	t.run(t.target, "export --prefix session --raw", 0, "expire_at_ms")
}

func (t test) checkTsoWait() {
	t.proxy.tsoAheadMs.Store(3_600_000)
	t.copy("", 2, "behind the source's")

	t.proxy.tsoAheadMs.Store(500)
	t.copy("", 0, "verified")
	pd := dial(t.target)
	now := must(pdpb.NewPDClient(pd).GetMinTS(context.Background(), &pdpb.GetMinTSRequest{Header: header(pd)}))
	if now.Timestamp.Physical < t.proxy.lastTsoMs.Load() {
		fail("the target's TSO is behind the source's after the copy")
	}
}

func (t test) copy(flags string, exit int, text string) {
	t.run(t.target, fmt.Sprintf("copy --from %s --api %s --%s %s", t.proxy.address, t.api, t.keys, flags), exit, text)
}

// run runs a tinykv command, and checks its exit code and a part of its output.
func (t test) run(endpoint, line string, exit int, text string) string {
	command := exec.Command(t.binary, append(strings.Fields(line), "-e", endpoint, "--timeout", "60s")...)
	output, err := command.CombinedOutput()
	if command.ProcessState.ExitCode() != exit || !strings.Contains(string(output), text) {
		fail(fmt.Sprintf("tinykv %s: expected exit code %d and %q, got %v:\n%s", line, exit, text, err, output))
	}
	return string(output)
}

func must[T any](value T, err error) T {
	if err != nil {
		fail(err.Error())
	}
	return value
}

func fail(reason string) {
	fmt.Fprintln(os.Stderr, "error:", reason)
	os.Exit(1)
}
