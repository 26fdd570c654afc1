package main

import (
	"context"
	"errors"
	"io"
	"sync/atomic"

	"github.com/tikv/client-go/v2/rawkv"
	"github.com/tikv/client-go/v2/txnkv"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

// A writeFunc writes one key and waits for the response. It is safe for concurrent use.
type writeFunc func(ctx context.Context, key, value []byte) error

// A connectFunc creates a client with default connection settings. All goroutines of a measurement
// share this client, as they would in an application.
type connectFunc func(ctx context.Context, endpoints []string) (writeFunc, io.Closer, error)

// A workload is an operation with an equivalent implementation for each system.
type workload struct {
	name         string
	tinykv, etcd connectFunc
}

// workloads on one key are named after the corresponding `tinykv bench` commands.
var workloads = []workload{
	{"raw-get", tinykvGet, etcdGet},
	{"txn-read", tinykvTxnGet, etcdGet},
	{"raw-put", tinykvPut, etcdPut},
	{"txn-write", tinykvTxn, etcdTxn},
	shape{keys: 2, reads: true, writes: true}.workload("txn-transfer"),
	shape{keys: 10, reads: true}.workload("txn-get10"),
	shape{keys: 10, writes: true}.workload("txn-put10"),
}

// tinykvPut writes with the raw API.
func tinykvPut(ctx context.Context, endpoints []string) (writeFunc, io.Closer, error) {
	client, err := rawkv.NewClientWithOpts(ctx, endpoints)
	if err != nil {
		return nil, nil, err
	}
	return func(ctx context.Context, key, value []byte) error {
		return client.Put(ctx, key, value)
	}, client, nil
}

// tinykvTxn writes with an optimistic transaction. Async commit and 1PC are enabled, as in TiDB.
func tinykvTxn(_ context.Context, endpoints []string) (writeFunc, io.Closer, error) {
	client, err := txnkv.NewClient(endpoints)
	if err != nil {
		return nil, nil, err
	}
	return func(ctx context.Context, key, value []byte) error {
		txn, err := client.Begin()
		if err != nil {
			return err
		}
		txn.SetEnableAsyncCommit(true)
		txn.SetEnable1PC(true)
		if err := txn.Set(key, value); err != nil {
			return errors.Join(err, txn.Rollback())
		}
		return txn.Commit(ctx)
	}, client, nil
}

// etcdPut writes with a Put request.
func etcdPut(ctx context.Context, endpoints []string) (writeFunc, io.Closer, error) {
	client, _, err := connectToEtcdLeader(ctx, endpoints)
	if err != nil {
		return nil, nil, err
	}
	return func(ctx context.Context, key, value []byte) error {
		_, err := client.Put(ctx, string(key), string(value))
		return err
	}, client, nil
}

// etcdTxn writes with a Txn request that commits only if the key has not changed since the
// transaction began. As in `tinykv bench txn-write`, a transaction begins at the latest revision
// that the client has seen, which saves etcd a round trip.
func etcdTxn(ctx context.Context, endpoints []string) (writeFunc, io.Closer, error) {
	client, revision, err := connectToEtcdLeader(ctx, endpoints)
	if err != nil {
		return nil, nil, err
	}
	var latest atomic.Int64
	latest.Store(revision)
	return func(ctx context.Context, key, value []byte) error {
		unchanged := clientv3.Compare(clientv3.ModRevision(string(key)), "<", latest.Load()+1)
		response, err := client.Txn(ctx).If(unchanged).Then(clientv3.OpPut(string(key), string(value))).Commit()
		if err != nil {
			return err
		}
		if !response.Succeeded {
			return errors.New("unexpected transaction conflict")
		}
		for {
			seen := latest.Load()
			if response.Header.Revision <= seen || latest.CompareAndSwap(seen, response.Header.Revision) {
				return nil
			}
		}
	}, client, nil
}

// connectToEtcdLeader waits until every member reports a leader. It returns a client that sends all
// requests to the leader, which is the best case for etcd, and the leader's current revision.
func connectToEtcdLeader(ctx context.Context, endpoints []string) (*clientv3.Client, int64, error) {
	config := clientv3.Config{Endpoints: endpoints, Logger: zap.NewNop()}
	probe, err := clientv3.New(config)
	if err != nil {
		return nil, 0, err
	}
	defer probe.Close()
	var revision int64
	err = waitFor(ctx, "an etcd leader", func(ctx context.Context) error {
		config.Endpoints = nil
		for _, endpoint := range endpoints {
			status, err := probe.Status(ctx, endpoint)
			if err != nil {
				return err
			}
			if status.Leader == 0 {
				return errors.New(endpoint + " has no leader")
			}
			if status.Leader == status.Header.MemberId {
				config.Endpoints, revision = []string{endpoint}, status.Header.Revision
			}
		}
		if config.Endpoints == nil {
			return errors.New("no member is the leader")
		}
		return nil
	})
	if err != nil {
		return nil, 0, err
	}
	client, err := clientv3.New(config)
	return client, revision, err
}
