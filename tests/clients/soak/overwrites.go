package main

import (
	"context"
	crand "crypto/rand"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"time"

	tikverr "github.com/tikv/client-go/v2/error"
	"github.com/tikv/client-go/v2/txnkv"
)

const (
	writers         = 50
	keysPerWriter   = 1000
	writesPerSecond = 500
	valueBytes      = 1000
)

// absent is the number of a key that does not exist. Every written number is unique and positive.
const absent = 0

func keyAt(index int) []byte {
	return fmt.Appendf(nil, "key/%06d", index)
}

// overwrite writes the keys of one writer until running ends. Each key must then hold its last
// acknowledged number, or that of a failed write.
func overwrite(running context.Context, client *txnkv.Client, id int, acknowledged, failed *atomic.Int64) error {
	var last [keysPerWriter]uint64
	var undetermined [keysPerWriter][]uint64
	number := uint64(absent)

	time.Sleep(time.Duration(id) * time.Second / writesPerSecond)
	for range ticks(running, writers*time.Second/writesPerSecond) {
		slot := rand.N(keysPerWriter)
		number++
		err := attempt(client, func(_ context.Context, txn *txnkv.KVTxn) error {
			return txn.Set(keyAt(slot*writers+id), encode(number, valueBytes))
		})
		if err == nil {
			last[slot] = number
			acknowledged.Add(1)
		} else {
			undetermined[slot] = append(undetermined[slot], number)
			failed.Add(1)
		}
	}

	for slot, expected := range last {
		key := keyAt(slot*writers + id)
		found, err := read(client, key)
		if err != nil {
			return fmt.Errorf("cannot read %s: %w", key, err)
		}
		if found != expected && !slices.Contains(undetermined[slot], found) {
			return fmt.Errorf("%s holds write %d, but write %d was acknowledged", key, found, expected)
		}
	}
	return nil
}

// attempt runs body in a transaction, and commits it with a random protocol.
func attempt(client *txnkv.Client, body func(context.Context, *txnkv.KVTxn) error) error {
	ctx, cancel := context.WithTimeout(context.Background(), attemptTimeout)
	defer cancel()
	txn, err := client.Begin()
	if err != nil {
		return err
	}

	protocol := rand.N(3)
	txn.SetEnableAsyncCommit(protocol > 0)
	txn.SetEnable1PC(protocol > 1)
	if err := body(ctx, txn); err != nil {
		txn.Rollback()
		return err
	}
	return txn.Commit(ctx)
}

func read(client *txnkv.Client, key []byte) (number uint64, err error) {
	err = attempt(client, func(ctx context.Context, txn *txnkv.KVTxn) error {
		number, err = get(ctx, txn, key)
		return err
	})
	return number, err
}

func get(ctx context.Context, txn *txnkv.KVTxn, key []byte) (uint64, error) {
	entry, err := txn.Get(ctx, key)
	if tikverr.IsErrNotFound(err) {
		return absent, nil
	}
	if err != nil {
		return absent, err
	}
	return binary.BigEndian.Uint64(entry.Value), nil
}

// encode returns a value that starts with number, and that does not compress.
func encode(number uint64, size int) []byte {
	value := make([]byte, size)
	crand.Read(value)
	binary.BigEndian.PutUint64(value, number)
	return value
}
