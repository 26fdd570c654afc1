package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/tikv/client-go/v2/rawkv"
	"github.com/tikv/client-go/v2/txnkv"
	"google.golang.org/grpc"
)

const (
	overloadRegions = 100
	// lightKeys is the number of keys in the first region, which only the light client uses.
	lightKeys = keyCount / overloadRegions
	// surgeDeadline is the time within which an operation of an open loop must succeed.
	surgeDeadline = time.Second
	// servedShare is the share of a load that must succeed if the stores keep up with it.
	servedShare = 0.9
	// capacityPeriods is the length of the capacity measurement. On a shared machine, the throughput
	// of single periods differs by almost a factor of two.
	capacityPeriods = 6
	// recoveryPeriods is how long the stores may take to recover.
	recoveryPeriods = 12
	// failFast is the request source or the user agent with which a client asks to fail fast.
	failFast = "fail_fast"
)

// An operation accesses random keys. It is safe for concurrent use.
type operation func(ctx context.Context) error

// measureOverload measures a light client beside a heavy one, and the effects of a surge. The
// servers share CPU 0, and the clients share CPU 1. Each workload gets a new cluster, which is not
// recovering from an earlier surge.
func measureOverload(ctx context.Context, opts options, api string, width int) (err error) {
	servers, err := newServers(ctx, opts.dataDir)
	if err != nil {
		return err
	}
	defer servers.close()
	ctx = servers.ctx

	// In the client's session, the servers would get less of their CPU whenever the client is busy.
	servers.hasSessions = true
	scheduler, err := servers.startTinykv(opts.tinykv)
	if err != nil {
		return err
	}
	if err := pin("0", servers.pids...); err != nil {
		return err
	}
	if err := loadTinykv(ctx, api, scheduler); err != nil {
		return err
	}
	if err := split(ctx, opts.tinykv, api, scheduler, overloadRegions); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, checkPremise(ctx, scheduler, overloadRegions)) }()

	if api == "txn" {
		client, err := txnkv.NewClient([]string{scheduler})
		if err != nil {
			return err
		}
		defer client.Close()
		patient := transaction(client, width, "")
		fast := variant{"fail_fast", transaction(client, width, failFast)}
		if width == 2 {
			return surge(ctx, opts, "transfers", patient, fast, variant{"default", patient})
		}
		// By default, wide transactions with deadlines do not recover while the load lasts.
		return surge(ctx, opts, "wide_txns", patient, fast)
	}

	client, err := rawkv.NewClientWithOpts(ctx, []string{scheduler})
	if err != nil {
		return err
	}
	defer client.Close()
	fastClient, err := rawkv.NewClientWithOpts(ctx, []string{scheduler}, rawkv.WithGRPCDialOptions(grpc.WithUserAgent(failFast)))
	if err != nil {
		return err
	}
	defer fastClient.Close()

	patient := rawBatch(client, width)
	return errors.Join(neighbours(ctx, opts, scheduler, client),
		surge(ctx, opts, "raw_batches", patient, variant{"fail_fast", rawBatch(fastClient, width)}, variant{"default", patient}))
}

// A variant is the operation of a workload with one setting of the client.
type variant struct {
	name string
	op   operation
}

// surge measures the capacity with op, and then the goodput and the recovery time of each variant.
func surge(ctx context.Context, opts options, name string, op operation, variants ...variant) error {
	// Cold caches and routes would understate the capacity.
	closedLoop(ctx, op, clients, 0, opts.duration)

	// Busy loops slow the servers down, so that the client is not the bottleneck.
	for range 16 {
		stop, err := startInSession("taskset", "-c", "0", "sha256sum", "/dev/zero")
		if err != nil {
			return err
		}
		defer stop()
	}

	capacity := closedLoop(ctx, op, clients, opts.duration, capacityPeriods*opts.duration)
	if capacity == 0 {
		return fmt.Errorf("no operation of %s succeeded", name)
	}

	for _, variant := range variants {
		label := name + "." + variant.name
		var shares, recoveries []float64
		for range opts.rounds {
			share, recovery := surgeOnce(ctx, variant.op, capacity, opts.duration)
			fmt.Printf("%s: goodput %.2f of %.0f/s, back within %v\n", label, share, capacity, recovery)
			shares = append(shares, share)
			recoveries = append(recoveries, recovery.Seconds())
		}
		record(label+".goodput", shares...)
		record(label+".recovery", recoveries...)
	}
	return context.Cause(ctx)
}

// surgeOnce offers twice the capacity for two periods, and half of it before and afterwards. It returns
// the relative goodput of the surge, and the time from its end until the stores have served a period.
func surgeOnce(ctx context.Context, op operation, capacity float64, period time.Duration) (float64, time.Duration) {
	// The next period must start at once, because a pause would help the clients to recover.
	var group sync.WaitGroup
	defer group.Wait()
	offer := func(load float64, duration time.Duration) <-chan float64 {
		share := make(chan float64, 1)
		group.Go(func() {
			share <- float64(len(openLoop(ctx, op, load*capacity, 0, duration, surgeDeadline))) / duration.Seconds() / capacity
		})
		time.Sleep(duration)
		return share
	}

	offer(0.5, period)
	peak := offer(2, 2*period)
	previous := offer(0.5, period)
	share := <-peak
	if share >= 2*servedShare {
		fmt.Println("the surge did not overload the stores")
	}

	recoveryTimeout := recoveryPeriods * period
	for recovery := period; recovery <= recoveryTimeout; recovery += period {
		current := offer(0.5, period)
		if <-previous >= 0.5*servedShare {
			return share, recovery
		}
		previous = current
	}
	fmt.Printf("the stores did not recover within %v after a surge\n", recoveryTimeout)
	return share, recoveryTimeout + period
}

// neighbours prints how much a heavy client raises the median latency of a light one.
func neighbours(ctx context.Context, opts options, scheduler string, client *rawkv.Client) error {
	ops := [2]operation{
		func(ctx context.Context) error { _, err := client.Get(ctx, keyAt(rand.N(lightKeys))); return err },
		func(ctx context.Context) error { return client.Put(ctx, keyAt(rand.N(lightKeys)), randomValue()) },
	}
	medians := func() (result [2]time.Duration) {
		var group sync.WaitGroup
		for i, op := range ops {
			group.Go(func() {
				// Failed operations count as the slowest.
				const rate = 50
				latencies := openLoop(ctx, op, rate, 2*opts.warmup, opts.duration, surgeDeadline)
				slices.Sort(latencies)
				result[i] = surgeDeadline
				if middle := int(rate * opts.duration.Seconds() / 2); middle < len(latencies) {
					result[i] = latencies[middle]
				}
			})
		}
		group.Wait()
		return result
	}

	// The heavy client has its own process, so that it does not delay the light client's goroutines.
	alone := medians()
	stop, err := startInSession(os.Args[0], "-tinykv", opts.tinykv, "-flood", scheduler)
	if err != nil {
		return err
	}
	beside := medians()
	if !stop() {
		return errors.New("the heavy client exited early")
	}
	for i, name := range []string{"get", "put"} {
		fmt.Printf("light %s: %v alone\n", name, alone[i])
		record("light."+name+"_ratio", beside[i].Seconds()/alone[i].Seconds())
	}
	return nil
}

// flood writes large batches until the process is killed.
func flood(ctx context.Context, scheduler string) error {
	client, err := rawkv.NewClientWithOpts(ctx, []string{scheduler})
	if err == nil {
		closedLoop(ctx, rawBatch(client, 200), clients, 0, time.Hour)
	}
	return err
}

// closedLoop returns the successful operations per second in the duration after the warm-up. That
// excludes the last operations, which can spend seconds in a backoff.
func closedLoop(ctx context.Context, op operation, workers int, warmup, duration time.Duration) float64 {
	start := time.Now()
	end := warmup + duration
	var succeeded atomic.Int64
	var group sync.WaitGroup
	for range workers {
		group.Go(func() {
			for time.Since(start) < end && ctx.Err() == nil {
				err := op(ctx)
				if at := time.Since(start); err == nil && at >= warmup && at < end {
					succeeded.Add(1)
				}
			}
		})
	}
	group.Wait()
	return float64(succeeded.Load()) / duration.Seconds()
}

// openLoop starts operations at a fixed rate. It returns the latencies of those that started after
// the warm-up, and met their deadline.
func openLoop(ctx context.Context, op operation, rate float64, warmup, duration, deadline time.Duration) []time.Duration {
	var latencies []time.Duration
	var mutex sync.Mutex
	var group sync.WaitGroup
	start := time.Now()
	for at := time.Duration(0); at < warmup+duration; at += time.Duration(float64(time.Second) / rate) {
		due := start.Add(at)
		time.Sleep(time.Until(due))
		group.Go(func() {
			ctx, cancel := context.WithDeadline(ctx, due.Add(deadline))
			defer cancel()
			if op(ctx) == nil && ctx.Err() == nil && at >= warmup {
				mutex.Lock()
				defer mutex.Unlock()
				latencies = append(latencies, time.Since(due))
			}
		})
	}
	group.Wait()
	return latencies
}

func rawBatch(client *rawkv.Client, width int) operation {
	return func(ctx context.Context) error {
		return client.BatchPut(ctx, randomKeys(width), randomValues(width))
	}
}

// transaction writes random keys. With two keys, it is a transfer, which reads them first.
func transaction(client *txnkv.Client, width int, source string) operation {
	return func(ctx context.Context) error {
		return shape{reads: width == 2, writes: true, source: source}.run(ctx, client, randomKeys(width))
	}
}

func randomKeys(count int) (keys [][]byte) {
	for range count {
		keys = append(keys, keyAt(lightKeys+rand.N(keyCount-lightKeys)))
	}
	return keys
}

// pin restricts all threads of the processes to one CPU.
func pin(cpu string, pids ...int) error {
	for _, pid := range pids {
		if output, err := exec.Command("taskset", "-apc", cpu, strconv.Itoa(pid)).CombinedOutput(); err != nil {
			return fmt.Errorf("cannot pin process %d: %w: %s", pid, err, output)
		}
	}
	return nil
}

// startInSession starts a process in a new session, because Linux shares a CPU evenly among
// sessions. The function stop kills the process, and returns whether it was still running.
func startInSession(binary string, args ...string) (stop func() bool, err error) {
	command := exec.Command(binary, args...)
	command.Stderr = os.Stderr
	command.SysProcAttr = &syscall.SysProcAttr{Setsid: true, Pdeathsig: syscall.SIGKILL}
	return func() bool {
		_ = command.Process.Kill()
		_ = command.Wait() // ProcessState holds the exit status.
		return !command.ProcessState.Exited()
	}, command.Start()
}
