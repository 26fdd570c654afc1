package main

// This file checks shared locks, which several pessimistic transactions can hold on one key.

import (
	"context"
	"errors"
	"fmt"
	"time"

	tikverr "github.com/tikv/client-go/v2/error"
	"github.com/tikv/client-go/v2/kv"
	"github.com/tikv/client-go/v2/txnkv"
	"github.com/tikv/client-go/v2/txnkv/transaction"
)

type lockMode bool

const (
	exclusive lockMode = false
	shared    lockMode = true
)

// locker is a pessimistic transaction.
type locker struct {
	*transaction.KVTxn
	client *txnkv.Client
}

// begin starts a transaction that locks and writes its primary key.
func begin(ctx context.Context, client *txnkv.Client, primary string) (locker, error) {
	txn, err := client.Begin()
	if err != nil {
		return locker{}, err
	}
	txn.SetPessimistic(true)
	started := locker{txn, client}
	if err := started.lock(ctx, primary, exclusive, kv.LockNoWait); err != nil {
		return started, err
	}
	return started, txn.Set([]byte(primary), []byte("written"))
}

// lock locks a key, and tries again with a newer timestamp after a write conflict.
func (txn locker) lock(ctx context.Context, key string, mode lockMode, waitMs int64) error {
	for {
		now, err := txn.client.GetTimestamp(ctx)
		if err != nil {
			return err
		}
		request := kv.NewLockCtx(now, waitMs, time.Now())
		request.InShareMode = mode == shared
		if err := txn.LockKeys(ctx, request, []byte(key)); !tikverr.IsErrWriteConflict(err) {
			return err
		}
	}
}

// beginSharing starts two holders of a shared lock on `key`, and then a writer.
func beginSharing(ctx context.Context, client *txnkv.Client, key string) (txns [3]locker, err error) {
	for number, name := range []string{"/first", "/second", "/writer"} {
		if txns[number], err = begin(ctx, client, key+name); err != nil {
			return txns, err
		}
	}
	for _, holder := range txns[:2] {
		if err := holder.lock(ctx, key, shared, kv.LockNoWait); err != nil {
			return txns, fmt.Errorf("shared lock: %w", err)
		}
	}
	return txns, nil
}

func checkSharing(ctx context.Context, client *txnkv.Client, prefix string) error {
	key := prefix + "parent"
	txns, err := beginSharing(ctx, client, key)
	if err != nil {
		return err
	}
	first, second, writer := txns[0], txns[1], txns[2]
	for _, end := range []func() error{func() error { return first.Commit(ctx) }, second.Rollback} {
		err := writer.lock(ctx, key, exclusive, kv.LockNoWait)
		if !errors.Is(err, tikverr.ErrLockAcquireFailAndNoWaitSet) {
			return fmt.Errorf("the writer was not blocked by a holder: %v", err)
		}
		if err := end(); err != nil {
			return err
		}
	}
	if err := writer.lock(ctx, key, exclusive, kv.LockAlwaysWait); err != nil {
		return fmt.Errorf("exclusive lock: %w", err)
	}
	return writer.Commit(ctx)
}

func checkDeadlock(ctx context.Context, client *txnkv.Client, prefix string) error {
	key := prefix + "contended"
	txns, err := beginSharing(ctx, client, key)
	if err != nil {
		return err
	}
	first, second, writer := txns[0], txns[1], txns[2]
	type result struct {
		txn locker
		err error
	}
	results := make(chan result, 2)
	for txn, wanted := range map[locker]string{writer: key, second: key + "/writer"} {
		go func() { results <- result{txn, txn.lock(ctx, wanted, exclusive, kv.LockAlwaysWait)} }()
	}
	// Either request can close the cycle. The other request succeeds after both rollbacks.
	victim := <-results
	if deadlock := new(tikverr.ErrDeadlock); !errors.As(victim.err, &deadlock) {
		return fmt.Errorf("expected a deadlock, got: %v", victim.err)
	}
	if err := errors.Join(victim.txn.Rollback(), first.Rollback()); err != nil {
		return err
	}
	survivor := <-results
	return errors.Join(survivor.err, survivor.txn.Rollback())
}
