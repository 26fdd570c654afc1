package main

import (
	"context"
	"fmt"
	"io"

	"github.com/tikv/client-go/v2/rawkv"
	"github.com/tikv/client-go/v2/txnkv"
)

// tinykvGet reads with the raw API. Like all reads, it ignores the value that it is given.
func tinykvGet(ctx context.Context, endpoints []string) (writeFunc, io.Closer, error) {
	client, err := rawkv.NewClientWithOpts(ctx, endpoints)
	return func(ctx context.Context, key, _ []byte) error {
		value, err := client.Get(ctx, key)
		return checkValue(value, err)
	}, client, err
}

// tinykvTxnGet reads in a new transaction, so each read also fetches a timestamp.
func tinykvTxnGet(_ context.Context, endpoints []string) (writeFunc, io.Closer, error) {
	client, err := txnkv.NewClient(endpoints)
	return func(ctx context.Context, key, _ []byte) error {
		txn, err := client.Begin()
		if err != nil {
			return err
		}
		entry, err := txn.Get(ctx, key)
		return checkValue(entry.Value, err)
	}, client, err
}

// etcdGet reads with a linearizable Range request.
func etcdGet(ctx context.Context, endpoints []string) (writeFunc, io.Closer, error) {
	client, _, err := connectToEtcdLeader(ctx, endpoints)
	return func(ctx context.Context, key, _ []byte) error {
		response, err := client.Get(ctx, string(key))
		if err != nil || len(response.Kvs) == 0 {
			return checkValue(nil, err)
		}
		return checkValue(response.Kvs[0].Value, nil)
	}, client, err
}

func checkValue(value []byte, err error) error {
	if err == nil && len(value) != valueBytes {
		return fmt.Errorf("expected a value of %d bytes, got %d", valueBytes, len(value))
	}
	return err
}
