package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"os/exec"
	"slices"
	"strconv"
	"sync"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	keyCount         = clients * keysPerClient
	keysPerRegionMin = 10
	// splitKeysMax keeps the vote requests of the new regions within a store's buffer.
	splitKeysMax = 250
	// etcdTxnOpsMax is etcd's default limit.
	etcdTxnOpsMax = 128
)

func keyAt(index int) []byte {
	return fmt.Appendf(nil, "%s%0*d", keyPrefix, keyBytes-len(keyPrefix), index)
}

func randomValue() []byte {
	value := make([]byte, valueBytes)
	rand.Read(value)
	return value
}

func randomValues(count int) [][]byte {
	values := make([][]byte, count)
	for i := range values {
		values[i] = randomValue()
	}
	return values
}

// forEach calls visit with each number below count. Worker w gets the numbers that are w modulo
// workers, and stops at its first error.
func forEach(count, workers int, visit func(number int) error) error {
	failures := make([]error, workers)
	var group sync.WaitGroup
	for id := range workers {
		group.Go(func() {
			for number := id; number < count && failures[id] == nil; number += workers {
				failures[id] = visit(number)
			}
		})
	}
	group.Wait()
	return errors.Join(failures...)
}

// forEachKey calls visit concurrently with every multiple of step that is a key's index.
func forEachKey(step int, visit func(index int) error) error {
	return forEach((keyCount+step-1)/step, clients, func(number int) error { return visit(number * step) })
}

// loadTinykv writes all keys to the tinykv cluster.
func loadTinykv(ctx context.Context, api, scheduler string) error {
	connect := map[string]connectFunc{"raw": tinykvPut, "txn": tinykvTxn}[api]
	write, client, err := connect(ctx, []string{scheduler})
	if err != nil {
		return err
	}
	defer client.Close()
	return forEachKey(1, func(index int) error { return write(ctx, keyAt(index), randomValue()) })
}

// load writes all keys to both clusters.
func load(ctx context.Context, api, scheduler string, members []string) error {
	if err := loadTinykv(ctx, api, scheduler); err != nil {
		return err
	}

	etcd, _, err := connectToEtcdLeader(ctx, members)
	if err != nil {
		return err
	}
	defer etcd.Close()
	return forEachKey(etcdTxnOpsMax, func(first int) error {
		var puts []clientv3.Op
		for i := range etcdTxnOpsMax {
			puts = append(puts, clientv3.OpPut(string(keyAt(first+i)), string(randomValue())))
		}
		_, err := etcd.Txn(ctx).Then(puts...).Commit()
		return err
	})
}

// loadRoutes accesses every region, so that the measurements include no route lookups.
func loadRoutes(ctx context.Context, access writeFunc, regions int) error {
	// With an odd step, each goroutine gets the keys of one client, so transactions do not conflict.
	step := (keyCount/regions - 1) | 1
	return forEachKey(step, func(index int) error { return access(ctx, keyAt(index), randomValue()) })
}

// split divides the keys evenly among the regions, and waits until their leaders are balanced.
func split(ctx context.Context, binary, api, scheduler string, regions int) error {
	run := func(ctx context.Context, result any, args ...string) error {
		var stderr bytes.Buffer
		command := exec.CommandContext(ctx, binary, append(args, "--endpoints", scheduler, "-o", "json")...)
		command.Stderr = &stderr
		output, err := command.Output()
		if err != nil {
			return fmt.Errorf("tinykv %s: %w: %s", args[0], err, &stderr)
		}
		return json.NewDecoder(bytes.NewReader(output)).Decode(result)
	}
	var status struct {
		Regions struct{ Count int }
		Stores  []struct{ Leaders int }
	}
	var first struct{ ID int }
	if err := run(ctx, &first, "regions"); err != nil {
		return err
	}

	// The lowest keys keep the region's ID, so split off the highest keys first.
	var keys []string
	for i := regions - 1; i > 0; i-- {
		keys = append(keys, string(keyAt(i*keyCount/regions)))
	}
	for chunk := range slices.Chunk(keys, splitKeysMax) {
		args := append([]string{"operators", "split", "--" + api, strconv.Itoa(first.ID)}, chunk...)
		if err := waitFor(ctx, "a split", func(ctx context.Context) error { return run(ctx, new(any), args...) }); err != nil {
			return err
		}
	}

	return waitFor(ctx, "balanced leaders", func(ctx context.Context) error {
		if err := run(ctx, &status, "status"); err != nil {
			return err
		}
		for _, store := range status.Stores {
			if status.Regions.Count != regions || store.Leaders < regions/replicas-5 {
				return fmt.Errorf("a store leads %d of %d regions", store.Leaders, status.Regions.Count)
			}
		}
		return nil
	})
}
