package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"slices"
	"strconv"

	"github.com/tikv/client-go/v2/txnkv"
	txnkvtxn "github.com/tikv/client-go/v2/txnkv/transaction"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// A shape describes a transaction on several keys. It reads all of them, writes all, or does both.
type shape struct {
	keys          int
	reads, writes bool
	twoPhase      bool
	source        string
	// background is called around the work that client-go does after a commit has returned.
	background txnkvtxn.LifecycleHooks
}

func (s shape) workload(name string) workload {
	return workload{name, s.tinykv, s.etcd}
}

// keysWith returns first and further random keys of the same client, so transactions never conflict.
func (s shape) keysWith(first []byte) [][]byte {
	index, err := strconv.Atoi(string(first[len(keyPrefix):]))
	if err != nil {
		panic(err)
	}
	indexes := []int{index}
	keys := [][]byte{first}
	for len(keys) < s.keys {
		if next := rand.N(keysPerClient)*clients + index%clients; !slices.Contains(indexes, next) {
			indexes = append(indexes, next)
			keys = append(keys, keyAt(next))
		}
	}
	return keys
}

func (s shape) tinykv(_ context.Context, endpoints []string) (writeFunc, io.Closer, error) {
	client, err := txnkv.NewClient(endpoints)
	return func(ctx context.Context, first, _ []byte) error {
		return s.run(ctx, client, s.keysWith(first))
	}, client, err
}

// run runs the transaction on tinykv. Unless twoPhase is set, it uses async commit and 1PC.
func (s shape) run(ctx context.Context, client *txnkv.Client, keys [][]byte) error {
	txn, err := client.Begin()
	if err != nil {
		return err
	}
	txn.SetEnableAsyncCommit(!s.twoPhase)
	txn.SetEnable1PC(!s.twoPhase)
	txn.SetRequestSourceType(s.source)
	txn.SetBackgroundGoroutineLifecycleHooks(s.background)

	if s.reads && len(keys) == 1 {
		entry, err := txn.Get(ctx, keys[0])
		if err := checkValue(entry.Value, err); err != nil {
			return err
		}
	} else if s.reads {
		found, err := txn.BatchGet(ctx, keys)
		if err != nil {
			return err
		}
		for _, key := range keys {
			if err := checkValue(found[string(key)].Value, nil); err != nil {
				return err
			}
		}
	}
	if !s.writes {
		return nil
	}

	for _, key := range keys {
		if err := txn.Set(key, randomValue()); err != nil {
			return errors.Join(err, txn.Rollback())
		}
	}
	return txn.Commit(ctx)
}

// etcd reads with one Txn request, and writes with another. Only keys that were read are compared.
func (s shape) etcd(ctx context.Context, endpoints []string) (writeFunc, io.Closer, error) {
	client, _, err := connectToEtcdLeader(ctx, endpoints)
	return func(ctx context.Context, first, _ []byte) error {
		keys := s.keysWith(first)
		var unchanged []clientv3.Cmp
		var err error
		if s.reads {
			unchanged, err = etcdRead(ctx, client, keys)
		}
		if err != nil || !s.writes {
			return err
		}

		var puts []clientv3.Op
		for _, key := range keys {
			puts = append(puts, clientv3.OpPut(string(key), string(randomValue())))
		}
		response, err := client.Txn(ctx).If(unchanged...).Then(puts...).Commit()
		if err == nil && !response.Succeeded {
			return errors.New("unexpected transaction conflict")
		}
		return err
	}, client, err
}

// etcdRead reads the keys, and returns the conditions under which they are unchanged.
func etcdRead(ctx context.Context, client *clientv3.Client, keys [][]byte) ([]clientv3.Cmp, error) {
	var gets []clientv3.Op
	for _, key := range keys {
		gets = append(gets, clientv3.OpGet(string(key)))
	}
	response, err := client.Txn(ctx).Then(gets...).Commit()
	if err != nil {
		return nil, err
	}

	var unchanged []clientv3.Cmp
	for i, key := range keys {
		found := response.Responses[i].GetResponseRange().Kvs
		if len(found) == 0 {
			return nil, fmt.Errorf("%s is missing", key)
		}
		unchanged = append(unchanged, clientv3.Compare(clientv3.ModRevision(string(key)), "=", found[0].ModRevision))
	}
	return unchanged, nil
}
