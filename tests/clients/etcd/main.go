// Command etcd tests the scheduler's etcd API with etcd's official client.
//
// Usage: etcd ADDRESS[,ADDRESS...]
//
// The program checks the API once, and then starts a workload of elections, writes and watches.
// For each line on its standard input, it waits until every part of the workload has made
// progress, and prints a line. The caller injects faults in between. When the input ends, the
// program checks what the watchers have seen.
//
// The program also passes against a real etcd.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os"
	"reflect"
	"strings"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
)

// The time after which the program counts as stuck.
const timeLimit = 5 * time.Minute

var (
	ctx    = context.Background()
	passed atomic.Int64
)

func main() {
	time.AfterFunc(timeLimit, func() { panic("the test is stuck") })
	endpoints := strings.Split(os.Args[1], ",")
	// At most one of the members is the leader, so the others forward.
	for number, endpoint := range endpoints {
		client := connect(endpoint)
		checkAPI(client, fmt.Sprintf("/api/%d/", number))
		client.Close()
	}
	load := startWorkload(endpoints)
	fmt.Println("the workload runs")
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		load.awaitProgress()
		fmt.Println("ok progress after", input.Text())
	}
	load.finish()
	fmt.Println(passed.Load(), "checks passed")
}

func connect(endpoints ...string) *clientv3.Client {
	quickly := backoff.Config{BaseDelay: 50 * time.Millisecond, Multiplier: 1.5, MaxDelay: time.Second}
	return must(clientv3.New(clientv3.Config{
		Endpoints: endpoints,
		Logger:    zap.NewNop(),
		DialOptions: []grpc.DialOption{
			grpc.WithConnectParams(grpc.ConnectParams{Backoff: quickly, MinConnectTimeout: 20 * time.Second}),
		},
	}))
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func equal[T any](name string, found, expected T) {
	if !reflect.DeepEqual(found, expected) {
		panic(fmt.Sprintf("%s: found %v, expected %v", name, found, expected))
	}
	passed.Add(1)
}

// errorOf drops the result of a call.
func errorOf[T any](_ T, err error) error {
	return err
}

func rejected(found, expected error) {
	if !errors.Is(found, expected) {
		panic(fmt.Sprintf("found error %v, expected %v", found, expected))
	}
	passed.Add(1)
}
