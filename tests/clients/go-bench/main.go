// Command go-bench compares the throughput and server CPU time of tinykv and etcd, using the
// official Go client of each system.
//
// For each API and region count, it starts a tinykv cluster and an etcd cluster on loopback, with three
// replicas and default settings. Each round measures one cluster and then the other, so that a
// change in the machine's speed affects both. The result is the median ratio of the rounds.
// The last line of the output repeats all results as named JSON figures.
//
// Usage:
//
//	go-bench -tinykv PATH [-etcd PATH] [-rounds N] [-duration D] [-warmup D] [-data-dir DIR]
//		[-regions LIST] [-keys LIST] [-workloads LIST] [-overload]
//
// Two subcommands serve the benchmark beside TiKV, which starts its own clusters:
//
//	go-bench traffic -scheduler ADDRESS [FLAGS]
//	go-bench delay LISTEN_PORT:TARGET_PORT...
//
// The module in the etcd directory builds the pinned etcd server.
package main

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	mathrand "math/rand/v2"
	"os"
	"os/exec"
	"os/signal"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/pingcap/log"
	"go.uber.org/zap"
)

const (
	clients   = 64
	keyBytes  = 40
	keyPrefix = "tinykv-bench:"
	// keysPerClient gives about the 100,000 keys that `tinykv bench` uses by default. Clients do
	// not share keys, so transactions never conflict and every error fails the run.
	keysPerClient = 1600
	// drainTimeout limits how long requests may stay in flight after a measurement ends.
	drainTimeout = 30 * time.Second
)

// valueBytes is the size of every value. Only a flag of `traffic` changes it.
var valueBytes = 256

// options holds the command-line flags.
type options struct {
	tinykv, etcd, dataDir string
	rounds                int
	duration, warmup      time.Duration
	overload              bool
	flood                 string
	matrix
}

// figures holds the results by name.
var figures = map[string]float64{}

func main() {
	log.SetLevel(zap.FatalLevel) // client-go logs to standard output.
	subcommands := map[string]func([]string) error{"traffic": runTraffic, "delay": runDelay}
	if len(os.Args) > 1 && subcommands[os.Args[1]] != nil {
		exitOn(subcommands[os.Args[1]](os.Args[2:]))
		return
	}

	var opts options
	flag.StringVar(&opts.tinykv, "tinykv", "", "`path` of the tinykv binary (required)")
	flag.StringVar(&opts.etcd, "etcd", "etcd", "`path` of the etcd binary")
	flag.StringVar(&opts.dataDir, "data-dir", os.TempDir(), "parent `directory` of the temporary data; must be on a disk for fsync to count")
	flag.IntVar(&opts.rounds, "rounds", 5, "number of rounds per workload")
	flag.DurationVar(&opts.duration, "duration", 10*time.Second, "duration of each measurement")
	flag.DurationVar(&opts.warmup, "warmup", time.Second, "duration of the warm-up before each measurement")
	flag.BoolVar(&opts.overload, "overload", false, "instead, measure tinykv in a surge and beside a heavy client; needs two CPUs")
	flag.StringVar(&opts.flood, "flood", "", "act as the heavy client of -overload, against the scheduler at this `address`")
	opts.registerFlags()
	flag.Parse()
	if opts.tinykv == "" || opts.rounds < 1 || opts.duration <= 0 || opts.warmup < 0 || flag.NArg() > 0 {
		fmt.Fprintln(os.Stderr, "-tinykv is required, -rounds and -duration must be positive, and -warmup must not be negative")
		flag.Usage()
		os.Exit(2)
	}
	exitOn(run(opts))
	exitOn(json.NewEncoder(os.Stdout).Encode(map[string]any{"figures": figures}))
}

func exitOn(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, "error:", err)
		os.Exit(1)
	}
}

// run prints the versions of both servers and compares them on every workload.
func run(opts options) error {
	// SIGPIPE is included so that a closed output pipe does not skip the cleanup.
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM, syscall.SIGHUP, syscall.SIGPIPE)
	defer stop()
	if opts.flood != "" {
		return flood(ctx, opts.flood)
	}
	if opts.overload {
		// The servers inherit this CPU, and size their thread pools for it.
		if err := pin("1", os.Getpid()); err != nil {
			return err
		}
		return errors.Join(measureOverload(ctx, opts, "raw", 10), measureOverload(ctx, opts, "txn", 2),
			measureOverload(ctx, opts, "txn", 10))
	}
	for _, binary := range []string{opts.tinykv, opts.etcd} {
		output, err := exec.CommandContext(ctx, binary, "--version").Output()
		if err != nil {
			return fmt.Errorf("cannot run %s: %w", binary, err)
		}
		version, _, _ := strings.Cut(string(output), "\n")
		fmt.Println(version)
	}
	fmt.Printf("%d clients, %d-byte keys, %d-byte values, %v per measurement\n", clients, keyBytes, valueBytes, opts.duration)
	for _, regions := range opts.regions {
		for _, api := range []string{"raw", "txn"} {
			if err := compareClusters(ctx, opts, api, regions); err != nil {
				return fmt.Errorf("%s API with %d regions: %w", api, regions, err)
			}
		}
	}
	return nil
}

// compareClusters runs the selected workloads of one API. It starts new clusters, because a
// tinykv cluster in the default API mode holds either raw or transactional data.
func compareClusters(ctx context.Context, opts options, api string, regions int) error {
	selected := opts.workloadsOf(api)
	if len(selected) == 0 {
		return nil
	}
	servers, err := newServers(ctx, opts.dataDir)
	if err != nil {
		return err
	}
	defer servers.close()
	scheduler, err := servers.startTinykv(opts.tinykv)
	if err != nil {
		return err
	}
	tinykvProcesses := len(servers.pids)
	members, err := servers.startEtcd(opts.etcd)
	if err != nil {
		return err
	}
	if err := load(servers.ctx, api, scheduler, members); err != nil {
		return fmt.Errorf("cannot load the keys: %w", err)
	}
	if err := split(servers.ctx, opts.tinykv, api, scheduler, regions); err != nil {
		return err
	}

	for _, w := range selected {
		for _, keys := range opts.keys {
			systems := [2]system{
				{"tinykv", w.tinykv, []string{scheduler}, servers.pids[:tinykvProcesses]},
				{"etcd", w.etcd, members, servers.pids[tinykvProcesses:]},
			}
			name := fmt.Sprintf("%s.%d_regions.%s", w.name, regions, keys)
			if err := compare(servers.ctx, opts, name, regions, systems, distributions[keys]); err != nil {
				return fmt.Errorf("%s: %w", w.name, err)
			}
			if err := checkPremise(servers.ctx, scheduler, regions); err != nil {
				return fmt.Errorf("after %s: %w", w.name, err)
			}
		}
	}
	return nil
}

// compare runs all rounds of a workload and prints the results.
func compare(ctx context.Context, opts options, name string, regions int, systems [2]system, keys distribution) error {
	var operations [2]writeFunc
	for i, s := range systems {
		operation, client, err := s.connect(ctx, s.endpoints)
		if err != nil {
			return fmt.Errorf("cannot connect to %s: %w", s.name, err)
		}
		defer client.Close()
		operations[i] = operation
	}
	if err := loadRoutes(ctx, operations[0], regions); err != nil {
		return err
	}

	var err error
	var throughputRatios, cpuRatios []float64
	for round := range opts.rounds {
		var results [2]result
		// Alternate which system runs first.
		for _, i := range []int{round % 2, 1 - round%2} {
			if results[i], err = measure(ctx, opts, systems[i], operations[i], keys); err != nil {
				return fmt.Errorf("round %d, %s: %w", round+1, systems[i].name, err)
			}
		}
		ours, theirs := results[0], results[1]
		throughputRatios = append(throughputRatios, ours.throughput/theirs.throughput)
		cpuRatios = append(cpuRatios, ours.cpuMicros/theirs.cpuMicros)
		fmt.Printf("%-9s round %d: tinykv %6.0f/s at %3.0f µs, etcd %6.0f/s at %3.0f µs\n",
			name, round+1, ours.throughput, ours.cpuMicros, theirs.throughput, theirs.cpuMicros)
	}
	record(name+".throughput_ratio", throughputRatios...)
	record(name+".cpu_ratio", cpuRatios...)
	return nil
}

// record makes the median of the ratios a figure, and prints it with their range.
func record(name string, ratios ...float64) {
	slices.Sort(ratios)
	figures[name] = (ratios[(len(ratios)-1)/2] + ratios[len(ratios)/2]) / 2
	fmt.Printf("%s: median %.2f (min %.2f, max %.2f)\n", name, figures[name], ratios[0], ratios[len(ratios)-1])
}

// A system is a running cluster and its client.
type system struct {
	name      string
	connect   connectFunc
	endpoints []string
	pids      []int
}

// A result is the outcome of one measurement.
type result struct {
	// throughput is the number of writes per second after the warm-up.
	throughput float64
	// cpuMicros is the CPU time of all servers per write, including the warm-up.
	cpuMicros float64
}

// measure runs a closed loop of writes. It returns an error if any write fails.
func measure(ctx context.Context, opts options, s system, write writeFunc, keys distribution) (result, error) {
	ctx, cancel := context.WithTimeout(ctx, readyTimeout+opts.warmup+opts.duration+drainTimeout)
	defer cancel()
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	cpuBefore, err := cpuTime(s.pids)
	if err != nil {
		return result{}, err
	}

	start := time.Now().Add(opts.warmup)
	end := start.Add(opts.duration)
	var writes, allWrites atomic.Int64
	var group sync.WaitGroup
	for id := range clients {
		group.Go(func() {
			var seed [32]byte
			rand.Read(seed[:])
			source := mathrand.NewChaCha8(seed)
			next := keys(mathrand.New(source))
			for ctx.Err() == nil {
				key := keyAt(int(next())*clients + id)
				value := make([]byte, valueBytes)
				source.Read(value) // Random values are incompressible.
				if err := write(ctx, key, value); err != nil {
					fail(fmt.Errorf("cannot access %s: %w", key, err))
					return
				}
				allWrites.Add(1)
				if now := time.Now(); now.After(end) {
					return
				} else if now.After(start) {
					writes.Add(1)
				}
			}
		})
	}
	group.Wait()
	if err := context.Cause(ctx); err != nil {
		return result{}, err
	}
	if writes.Load() == 0 {
		return result{}, errors.New("no operation finished during the measurement")
	}
	cpuAfter, err := cpuTime(s.pids)
	return result{
		throughput: float64(writes.Load()) / opts.duration.Seconds(),
		cpuMicros:  float64((cpuAfter - cpuBefore).Microseconds()) / float64(allWrites.Load()),
	}, err
}
