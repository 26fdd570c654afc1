package main

// This file checks how client-go's readers treat the lock of a serializable transaction. That lock has
// no minimum commit timestamp, so a reader cannot push it and must wait.

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/pingcap/kvproto/pkg/kvrpcpb"
	"github.com/tikv/client-go/v2/tikv"
	"github.com/tikv/client-go/v2/tikvrpc"
	"github.com/tikv/client-go/v2/txnkv"
)

func checkUnpushableLock(ctx context.Context, client *txnkv.Client, prefix string) error {
	key := []byte(prefix + "validating")
	var timestamps [3]uint64
	for index := range timestamps {
		now, err := client.GetTimestamp(ctx)
		if err != nil {
			return err
		}
		timestamps[index] = now
	}
	startTS, commitTS, readTS := timestamps[0], timestamps[1], timestamps[2]

	prewritten, err := send(ctx, client, key, tikvrpc.NewRequest(tikvrpc.CmdPrewrite, &kvrpcpb.PrewriteRequest{
		Mutations:    []*kvrpcpb.Mutation{{Key: key, Value: []byte("validated")}},
		PrimaryLock:  key,
		StartVersion: startTS,
		LockTtl:      uint64(timeout.Milliseconds()),
	}))
	if err != nil {
		return err
	}
	if failures := prewritten.(*kvrpcpb.PrewriteResponse).Errors; len(failures) > 0 {
		return fmt.Errorf("prewrite: %v", failures)
	}

	impatient, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	if _, err := client.GetSnapshot(readTS).Get(impatient, key); impatient.Err() == nil {
		return fmt.Errorf("the reader did not wait for the lock: %v", err)
	}

	// The commit timestamp is below the reader's, so a push would make this commit fail.
	committed, err := send(ctx, client, key, tikvrpc.NewRequest(tikvrpc.CmdCommit, &kvrpcpb.CommitRequest{
		Keys: [][]byte{key}, StartVersion: startTS, CommitVersion: commitTS,
	}))
	if err != nil {
		return err
	}
	if failure := committed.(*kvrpcpb.CommitResponse).Error; failure != nil {
		return fmt.Errorf("commit: %v", failure)
	}
	_, err = client.GetSnapshot(readTS).Get(ctx, key)
	return err
}

// send sends a request to the leader of the region that contains `key`, and retries region errors.
func send(ctx context.Context, client *txnkv.Client, key []byte, request *tikvrpc.Request) (any, error) {
	backoff := tikv.NewBackoffer(ctx, 60_000)
	for {
		location, err := client.GetRegionCache().LocateKey(backoff, key)
		if err != nil {
			return nil, err
		}
		response, err := client.SendReq(backoff, request, location.Region, tikv.ReadTimeoutMedium)
		if err != nil {
			return nil, err
		}
		regionError, err := response.GetRegionError()
		if err != nil || regionError == nil {
			return response.Resp, err
		}
		if err := backoff.Backoff(tikv.BoRegionMiss(), errors.New(regionError.String())); err != nil {
			return nil, err
		}
	}
}
