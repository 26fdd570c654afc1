package main

import (
	"context"
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"
)

const (
	// replicas is the number of tinykv stores and the number of etcd members.
	replicas = 3
	// readyTimeout limits each wait for a cluster to become ready.
	readyTimeout = time.Minute
)

// servers owns the server processes and the temporary directory that holds their data and logs.
type servers struct {
	// ctx is cancelled when any process exits. Cancelling it kills all processes.
	ctx       context.Context
	cancel    context.CancelCauseFunc
	dir       string
	processes sync.WaitGroup
	// pids lists the processes in the order of their start.
	pids []int
	// hasSessions starts each server in its own session. Linux shares a CPU evenly among sessions.
	hasSessions bool
}

// newServers creates the temporary directory under parent. The caller must call close.
func newServers(ctx context.Context, parent string) (*servers, error) {
	dir, err := os.MkdirTemp(parent, "tinykv-go-bench-")
	if err != nil {
		return nil, err
	}
	s := &servers{dir: dir}
	s.ctx, s.cancel = context.WithCancelCause(ctx)
	return s, nil
}

// close kills the processes and deletes the directory.
func (s *servers) close() {
	s.cancel(nil)
	s.processes.Wait()
	if err := os.RemoveAll(s.dir); err != nil {
		fmt.Fprintln(os.Stderr, "warning:", err)
	}
}

// start starts a process and redirects its output to a log file.
func (s *servers) start(name, binary string, args ...string) error {
	log, err := os.Create(filepath.Join(s.dir, name+".log"))
	if err != nil {
		return err
	}
	defer log.Close()
	command := exec.CommandContext(s.ctx, binary, args...)
	command.Stdout, command.Stderr = log, log
	// Remove the variables that would override the default settings.
	command.Env = slices.DeleteFunc(os.Environ(), func(variable string) bool {
		return strings.HasPrefix(variable, "ETCD_") || strings.HasPrefix(variable, "TINYKV_")
	})
	// Pdeathsig kills the server even if this program crashes or is killed.
	command.SysProcAttr = &syscall.SysProcAttr{Setsid: s.hasSessions, Setpgid: !s.hasSessions, Pdeathsig: syscall.SIGKILL}
	if err := command.Start(); err != nil {
		return fmt.Errorf("cannot start %s: %w", name, err)
	}
	s.pids = append(s.pids, command.Process.Pid)
	s.processes.Go(func() {
		_ = command.Wait() // ProcessState holds the exit status.
		output, _ := os.ReadFile(log.Name())
		tail := output[max(0, len(output)-2000):]
		s.cancel(fmt.Errorf("%s exited (%v); its log ends with:\n%s", name, command.ProcessState, tail))
	})
	return nil
}

// startTinykv starts a scheduler and the stores, and waits until every region is fully replicated.
// It returns the scheduler's address. Regions split and merge only on request, so a benchmark keeps
// the region count that it has chosen.
func (s *servers) startTinykv(binary string) (string, error) {
	addresses, err := freeAddresses(1 + 2*replicas)
	if err != nil {
		return "", err
	}
	start := func(name string, args ...string) error {
		return s.start(name, binary, append([]string{"start", "--data", filepath.Join(s.dir, name)}, args...)...)
	}
	scheduler := addresses[0]
	if err := start("scheduler", "--roles", "scheduler", "--scheduler-addr", scheduler,
		"--config", "schedule.leader-schedule-limit=64", "--config", "schedule.merge-schedule-limit=0"); err != nil {
		return "", err
	}
	for i := range replicas {
		err := start(fmt.Sprintf("store-%d", i+1), "--roles", "store", "--endpoints", scheduler,
			"--addr", addresses[1+2*i], "--status-addr", addresses[2+2*i],
			"--config", "raftstore.split-region-check-tick-interval=0s",
			"--config", "split.qps-threshold=0", "--config", "split.byte-threshold=0B")
		if err != nil {
			return "", err
		}
	}
	return scheduler, waitFor(s.ctx, "tinykv replicas", func(ctx context.Context) error {
		return checkRegions(ctx, scheduler, 1)
	})
}

// checkPremise returns an error if the cluster has lost its region count or its replicas during a
// workload. Followers get time to catch up.
func checkPremise(ctx context.Context, scheduler string, regions int) error {
	return waitFor(ctx, "the benchmark's regions", func(ctx context.Context) error {
		return checkRegions(ctx, scheduler, regions)
	})
}

// checkRegions returns an error unless there are count regions, each with an up-to-date voter on every
// store. A new cluster accepts writes with only one replica, which would inflate tinykv's throughput.
func checkRegions(ctx context.Context, scheduler string, count int) error {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+scheduler+"/pd/api/v1/regions", nil)
	if err != nil {
		return err
	}
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	type peer struct {
		IsLearner bool `json:"is_learner"`
	}
	var body struct {
		Regions []struct {
			ID           uint64 `json:"id"`
			Peers        []peer `json:"peers"`
			PendingPeers []peer `json:"pending_peers"`
		} `json:"regions"`
	}
	if err := json.NewDecoder(response.Body).Decode(&body); err != nil {
		return fmt.Errorf("cannot parse the region list (%s): %w", response.Status, err)
	}
	if len(body.Regions) != count {
		return fmt.Errorf("the cluster has %d regions instead of %d", len(body.Regions), count)
	}
	for _, region := range body.Regions {
		if len(region.Peers) != replicas || len(region.PendingPeers) > 0 || slices.Contains(region.Peers, peer{IsLearner: true}) {
			return fmt.Errorf("region %d does not have %d up-to-date voters", region.ID, replicas)
		}
	}
	return nil
}

// startEtcd starts the etcd members and waits for them to elect a leader. It returns their client
// URLs.
func (s *servers) startEtcd(binary string) ([]string, error) {
	addresses, err := freeAddresses(2 * replicas)
	if err != nil {
		return nil, err
	}
	var names, clientURLs, peerURLs, cluster []string
	for i := range replicas {
		names = append(names, fmt.Sprintf("etcd-%d", i+1))
		clientURLs = append(clientURLs, "http://"+addresses[2*i])
		peerURLs = append(peerURLs, "http://"+addresses[2*i+1])
		cluster = append(cluster, names[i]+"="+peerURLs[i])
	}
	for i, name := range names {
		err := s.start(name, binary, "--name", name, "--data-dir", filepath.Join(s.dir, name),
			"--listen-client-urls", clientURLs[i], "--advertise-client-urls", clientURLs[i],
			"--listen-peer-urls", peerURLs[i], "--initial-advertise-peer-urls", peerURLs[i],
			"--initial-cluster", strings.Join(cluster, ","))
		if err != nil {
			return nil, err
		}
	}
	client, _, err := connectToEtcdLeader(s.ctx, clientURLs)
	if err != nil {
		return nil, err
	}
	return clientURLs, client.Close()
}

// freeAddresses returns count different loopback addresses that are not in use.
func freeAddresses(count int) ([]string, error) {
	var addresses []string
	for range count {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			return nil, err
		}
		// Keep every listener open until the function returns, so that no port is chosen twice.
		defer listener.Close()
		addresses = append(addresses, listener.Addr().String())
	}
	return addresses, nil
}

// waitFor polls check until it succeeds, ctx is cancelled or readyTimeout passes.
func waitFor(ctx context.Context, description string, check func(context.Context) error) error {
	limited, cancel := context.WithTimeout(ctx, readyTimeout)
	defer cancel()
	for {
		err := check(limited)
		switch {
		case err == nil:
			return nil
		case ctx.Err() != nil:
			return context.Cause(ctx)
		case limited.Err() != nil:
			return fmt.Errorf("timed out waiting for %s: %w", description, err)
		}
		time.Sleep(50 * time.Millisecond)
	}
}
