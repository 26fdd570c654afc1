package main

// This file checks pipelined transactions, which flush their writes to the stores while they run.

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"time"

	tikverr "github.com/tikv/client-go/v2/error"
	"github.com/tikv/client-go/v2/tikv"
	"github.com/tikv/client-go/v2/txnkv"
	"github.com/tikv/client-go/v2/txnkv/transaction"
)

const (
	committedKeys  = 1_000_000
	rolledBackKeys = 50_000
	keysPerFlush   = 50_000
	// A concurrent reader fetches this many keys, spread evenly from the first key to the last.
	sampledKeys  = 200
	pollInterval = 100 * time.Millisecond
)

func rowKey(prefix string, row int) []byte {
	return fmt.Appendf(nil, "%srow/%07d", prefix, row)
}

func rowValue(row int) string {
	return strconv.Itoa(row)
}

// write sets the rows from `from` up to `to`, and waits until the stores have them.
func write(txn *transaction.KVTxn, prefix string, from, to int, value func(int) string) error {
	for row := from; row < to; row++ {
		if err := txn.Set(rowKey(prefix, row), []byte(value(row))); err != nil {
			return err
		}
		if (row+1)%keysPerFlush == 0 || row+1 == to {
			if _, err := txn.GetMemBuffer().Flush(true); err != nil {
				return err
			}
		}
	}
	return txn.GetMemBuffer().FlushWait()
}

// isVisible reads the sampled rows from one new snapshot. It fails unless the snapshot has either
// none of the rows, or all of them with their committed values.
func isVisible(ctx context.Context, client *txnkv.Client, prefix string) (bool, error) {
	now, err := client.GetTimestamp(ctx)
	if err != nil {
		return false, err
	}
	keys, expected := [][]byte{}, map[string]string{}
	for sample := range sampledKeys {
		row := sample * (committedKeys - 1) / (sampledKeys - 1)
		keys = append(keys, rowKey(prefix, row))
		expected[string(rowKey(prefix, row))] = rowValue(row)
	}
	found, err := client.GetSnapshot(now).BatchGet(ctx, keys)
	if err != nil {
		return false, err
	}
	if len(found) != 0 && len(found) != sampledKeys {
		return false, fmt.Errorf("snapshot %d has %d of %d rows", now, len(found), sampledKeys)
	}
	for key, entry := range found {
		if string(entry.Value) != expected[key] {
			return false, fmt.Errorf("snapshot %d has %q in %s", now, entry.Value, key)
		}
	}
	return len(found) != 0, nil
}

func expectVisible(ctx context.Context, client *txnkv.Client, prefix string, expected bool) error {
	visible, err := isVisible(ctx, client, prefix)
	if err == nil && visible != expected {
		return fmt.Errorf("rows visible: %t, expected %t", visible, expected)
	}
	return err
}

// withReader runs `work` while another goroutine keeps checking new snapshots.
func withReader(ctx context.Context, client *txnkv.Client, prefix string, work func() error) error {
	done := make(chan error, 1)
	go func() { done <- work() }()
	for wasVisible := false; ; {
		visible, err := isVisible(ctx, client, prefix)
		if err != nil {
			return fmt.Errorf("concurrent read: %w", err)
		}
		if wasVisible && !visible {
			return errors.New("concurrent read: the committed rows disappeared")
		}
		wasVisible = visible
		select {
		case err := <-done:
			return err
		case <-time.After(pollInterval):
		}
	}
}

// waitUntilResolved waits until the rows have no locks of transaction `startTS`. The client resolves
// them in the background.
func waitUntilResolved(ctx context.Context, client *txnkv.Client, prefix string, startTS uint64) error {
	resolver := tikv.NewRegionLockResolver("pipelined", client.KVStore)
	key, end := rowKey(prefix, 0), string(rowKey(prefix, committedKeys))
	for len(key) != 0 && string(key) < end {
		backoffer := tikv.NewGcResolveLockMaxBackoffer(ctx)
		locks, region, err := resolver.ScanLocksInOneRegion(backoffer, key, startTS, 1)
		if err != nil {
			return err
		}
		if len(locks) == 0 || locks[0].TxnID != startTS {
			key = region.EndKey
			continue
		}
		key = locks[0].Key
		select {
		case <-ctx.Done():
			return fmt.Errorf("%s is still locked: %w", key, ctx.Err())
		case <-time.After(pollInterval):
		}
	}
	return nil
}

// expectRows scans a new snapshot, and checks that it has the committed rows below `count`.
func expectRows(ctx context.Context, client *txnkv.Client, prefix string, count int) error {
	now, err := client.GetTimestamp(ctx)
	if err != nil {
		return err
	}
	snapshot := client.GetSnapshot(now)
	snapshot.SetScanBatchSize(10_000)
	rows, err := snapshot.Iter(rowKey(prefix, 0), rowKey(prefix, count))
	if err != nil {
		return err
	}
	defer rows.Close()
	for row := range count {
		if !rows.Valid() || string(rows.Key()) != string(rowKey(prefix, row)) {
			return fmt.Errorf("row %d is missing", row)
		}
		if string(rows.Value()) != rowValue(row) {
			return fmt.Errorf("row %d has the value %q", row, rows.Value())
		}
		if err := rows.Next(); err != nil {
			return err
		}
	}
	return nil
}

func checkCommit(ctx context.Context, client *txnkv.Client, prefix string) error {
	txn, err := client.Begin(tikv.WithPipelinedMemDB())
	if err != nil {
		return err
	}
	err = withReader(ctx, client, prefix, func() error {
		// A later flush replaces these values, including the primary's.
		if err := write(txn, prefix, 0, 10_000, func(int) string { return "draft" }); err != nil {
			return err
		}
		if err := write(txn, prefix, 0, committedKeys/2, rowValue); err != nil {
			return err
		}
		// Split both the locked keys and the keys that are yet to be written.
		splits := [][]byte{rowKey(prefix, committedKeys/4), rowKey(prefix, committedKeys/4*3)}
		if _, err := client.SplitRegions(ctx, splits, false, nil); err != nil {
			return err
		}
		if err := write(txn, prefix, committedKeys/2, committedKeys, rowValue); err != nil {
			return err
		}
		if own, err := txn.Get(ctx, rowKey(prefix, 7)); err != nil || string(own.Value) != rowValue(7) {
			return fmt.Errorf("the transaction read its flushed row 7 as %q: %v", own.Value, err)
		}
		if err := expectVisible(ctx, client, prefix, false); err != nil {
			return err
		}
		if err := txn.Commit(ctx); err != nil {
			return err
		}
		// Most keys are still locked at this point.
		if err := expectVisible(ctx, client, prefix, true); err != nil {
			return err
		}
		return waitUntilResolved(ctx, client, prefix, txn.StartTS())
	})
	if err != nil {
		return err
	}
	return expectRows(ctx, client, prefix, committedKeys)
}

// checkRollback overwrites rows that checkCommit has committed.
func checkRollback(ctx context.Context, client *txnkv.Client, prefix string) error {
	txn, err := client.Begin(tikv.WithPipelinedMemDB())
	if err != nil {
		return err
	}
	err = withReader(ctx, client, prefix, func() error {
		deleted := rowKey(prefix, rolledBackKeys)
		if err := txn.Delete(deleted); err != nil {
			return err
		}
		if err := write(txn, prefix, 0, rolledBackKeys, func(int) string { return "undone" }); err != nil {
			return err
		}
		if own, err := txn.Get(ctx, deleted); !tikverr.IsErrNotFound(err) {
			return fmt.Errorf("the transaction read its deleted row as %q: %v", own.Value, err)
		}
		if err := txn.Rollback(); err != nil {
			return err
		}
		return waitUntilResolved(ctx, client, prefix, txn.StartTS())
	})
	if err != nil {
		return err
	}
	return expectRows(ctx, client, prefix, rolledBackKeys+1)
}
