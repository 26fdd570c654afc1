// This program is the client of the soak test. It overwrites keys at a steady rate, writes keys that
// expire, and records the histories of registers. It prints the number of acknowledged overwrites
// once per second.
//
// When its standard input closes, it checks the overwritten keys, checks the histories with
// Porcupine, and saves them for tinykv's own checker. It exits with status 0 if all checks pass.
//
// Usage: soak SCHEDULER_HOST:PORT[,...] HISTORY_FILE
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/pingcap/log"
	"github.com/tikv/client-go/v2/txnkv"
	"go.uber.org/zap"
)

// attemptTimeout limits one transaction. A fault may make a transaction fail.
const attemptTimeout = 30 * time.Second

func main() {
	if len(os.Args) != 3 {
		fmt.Fprintln(os.Stderr, "usage: soak SCHEDULER_HOST:PORT[,...] HISTORY_FILE")
		os.Exit(2)
	}
	log.SetLevel(zap.FatalLevel) // The client logs to standard output.
	if err := run(strings.Split(os.Args[1], ","), os.Args[2]); err != nil {
		fmt.Fprintln(os.Stderr, "error:", err)
		os.Exit(1)
	}
}

func run(schedulers []string, historyFile string) error {
	client, err := txnkv.NewClient(schedulers)
	if err != nil {
		return err
	}
	defer client.Close()

	running, stop := context.WithCancel(context.Background())
	go func() {
		io.Copy(io.Discard, os.Stdin)
		stop()
	}()

	var group sync.WaitGroup
	var acknowledged, failed atomic.Int64
	var failures [writers]error
	for id := range writers {
		group.Go(func() { failures[id] = overwrite(running, client, id, &acknowledged, &failed) })
	}
	var expiryFailure error
	group.Go(func() { expiryFailure = expire(running, schedulers) })
	registers := newRegisters(client)
	for range registerClients {
		group.Go(func() { registers.run(running) })
	}

	for range ticks(running, time.Second) {
		fmt.Println(acknowledged.Load())
	}
	group.Wait()

	fmt.Fprintf(os.Stderr, "%d overwrites succeeded, and %d failed\n", acknowledged.Load(), failed.Load())
	return errors.Join(errors.Join(failures[:]...), expiryFailure, registers.check(historyFile))
}

// ticks yields once per interval until running ends. A slow caller misses ticks.
func ticks(running context.Context, interval time.Duration) func(func() bool) {
	return func(yield func() bool) {
		ticker := time.NewTicker(interval)
		defer ticker.Stop()
		for range ticker.C {
			if running.Err() != nil || !yield() {
				return
			}
		}
	}
}
