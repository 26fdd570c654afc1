// This program tests pipelined transactions and special locks with client-go. It needs a cluster in
// API mode v1, and exits with status 0 if all checks pass.
//
// Usage: pipelined SCHEDULER_HOST:PORT[,...]
package main

import (
	"context"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/pingcap/log"
	"github.com/tikv/client-go/v2/txnkv"
	"go.uber.org/zap"
)

// timeout ends a run that hangs. It is far above the duration of a normal run.
const timeout = 10 * time.Minute

func main() {
	if len(os.Args) != 2 {
		fmt.Fprintln(os.Stderr, "usage: pipelined SCHEDULER_HOST:PORT[,...]")
		os.Exit(2)
	}
	log.SetLevel(zap.ErrorLevel) // The client logs to standard output.
	if err := run(strings.Split(os.Args[1], ",")); err != nil {
		fmt.Fprintln(os.Stderr, "error:", err)
		os.Exit(1)
	}
}

func run(schedulers []string) error {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	client, err := txnkv.NewClient(schedulers)
	if err != nil {
		return err
	}
	defer client.Close()
	now, err := client.GetTimestamp(ctx)
	if err != nil {
		return err
	}
	// Each run uses its own keys, so that it can be repeated on one cluster.
	prefix := fmt.Sprintf("%x/", now>>18)
	for _, check := range []struct {
		name string
		run  func(context.Context, *txnkv.Client, string) error
	}{
		{"holders share a lock and block a writer", checkSharing},
		{"a deadlock with the second holder is detected", checkDeadlock},
		{"a reader waits for a lock that it cannot push", checkUnpushableLock},
		{"a million keys commit atomically", checkCommit},
		{"a rollback leaves the committed keys unchanged", checkRollback},
	} {
		started := time.Now()
		if err := check.run(ctx, client, prefix); err != nil {
			return fmt.Errorf("%s: %w", check.name, err)
		}
		fmt.Printf("ok: %s (%.1f s)\n", check.name, time.Since(started).Seconds())
	}
	return nil
}
