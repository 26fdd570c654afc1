package main

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

const (
	candidates = 3
	// The TTL of the leases that must survive every fault, in seconds.
	sessionTTL = 120
	// How long a winner holds its office. It also keeps the write rate low.
	term = 20 * time.Millisecond
)

// A workload is a set of candidates and watchers that run until finish is called.
type workload struct {
	client *clientv3.Client
	// The highest revision that any response has shown.
	revision atomic.Int64
	// The number of candidates that believe they have won.
	winners atomic.Int64
	// The number of terms that each candidate has served.
	terms [candidates]atomic.Int64
	// The acknowledged writes: their values by revision.
	writes   sync.Map
	watchers []*watcher
	lease    clientv3.LeaseID
	stopping atomic.Bool
	running  sync.WaitGroup
}

// A watcher records every event.
type watcher struct {
	mutex  sync.Mutex
	events []string
	// The value that each revision wrote last.
	values   map[int64]string
	revision atomic.Int64
}

func startWorkload(endpoints []string) *workload {
	load := &workload{client: connect(endpoints...)}
	load.lease = must(load.client.Grant(ctx, sessionTTL)).ID
	start := must(load.client.Get(ctx, "/")).Header.Revision
	// One watcher may use any member. Each of the others must wait for its own member to return.
	load.watchers = append(load.watchers, startWatcher(load.client, start))
	for _, endpoint := range endpoints {
		load.watchers = append(load.watchers, startWatcher(connect(endpoint), start))
	}
	for number := range load.terms {
		session := must(concurrency.NewSession(connect(endpoints...), concurrency.WithTTL(sessionTTL)))
		load.running.Add(1)
		go load.campaign(number, session)
	}
	return load
}

func startWatcher(client *clientv3.Client, after int64) *watcher {
	w := &watcher{values: map[int64]string{}}
	w.revision.Store(after)
	responses := client.Watch(ctx, "/", clientv3.WithPrefix(), clientv3.WithRev(after+1))
	go func() {
		for response := range responses {
			if response.Err() != nil {
				panic(response.Err())
			}
			w.mutex.Lock()
			for _, event := range response.Events {
				// In this workload, every revision has exactly one event.
				if last := w.revision.Load(); event.Kv.ModRevision != last+1 {
					panic(fmt.Sprintf("a watcher got revision %d after %d", event.Kv.ModRevision, last))
				}
				w.events = append(w.events, fmt.Sprint(event.Type, event.Kv))
				w.values[event.Kv.ModRevision] = string(event.Kv.Value)
				w.revision.Add(1)
			}
			w.mutex.Unlock()
		}
		panic("a watcher was closed")
	}()
	return w
}

// retry repeats call while the cluster is unavailable. Any other error fails the test.
func retry[T any](call func() (T, error)) T {
	for {
		value, err := call()
		var known rpctypes.EtcdError
		isUnavailable := status.Code(err) == codes.Unavailable || errors.As(err, &known) && known.Code() == codes.Unavailable
		if !isUnavailable {
			return must(value, err)
		}
		time.Sleep(term)
	}
}

func (load *workload) campaign(number int, session *concurrency.Session) {
	defer load.running.Done()
	client := session.Client()
	for !load.stopping.Load() {
		election := concurrency.NewElection(session, "/election")
		retry(func() (any, error) { return nil, election.Campaign(ctx, fmt.Sprint(number)) })
		if load.winners.Add(1) != 1 {
			panic("an election has two winners")
		}
		inOffice := clientv3.Compare(clientv3.CreateRevision(election.Key()), "=", election.Rev())
		value := fmt.Sprint(number, "/", load.terms[number].Load())
		floor := load.revision.Load()
		write := retry(func() (*clientv3.TxnResponse, error) {
			return client.Txn(ctx).If(inOffice).Then(clientv3.OpPut("/decree", value)).Commit()
		})
		if !write.Succeeded || write.Header.Revision <= floor {
			panic(fmt.Sprintf("the winner's write after revision %d returned %v", floor, write))
		}
		load.revision.Store(write.Header.Revision)
		load.writes.Store(write.Header.Revision, value)
		time.Sleep(term)
		load.winners.Add(-1)
		// Election.Resign sends the same transaction, but cannot be retried.
		retry(func() (*clientv3.TxnResponse, error) {
			return client.Txn(ctx).If(inOffice).Then(clientv3.OpDelete(election.Key())).Commit()
		})
		load.terms[number].Add(1)
	}
}

func await(condition func() bool) {
	for !condition() {
		time.Sleep(term)
	}
	passed.Add(1)
}

// awaitProgress waits until every candidate has won again, a watcher has seen that, and the
// client's keep-alive stream works.
func (load *workload) awaitProgress() {
	for number := range load.terms {
		before := load.terms[number].Load()
		await(func() bool { return before+2 <= load.terms[number].Load() })
	}
	revision := load.revision.Load()
	await(func() bool { return revision <= load.watchers[0].revision.Load() })

	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	lease := retry(func() (*clientv3.LeaseGrantResponse, error) { return load.client.Grant(ctx, sessionTTL) })
	equal("TTL on the keep-alive stream", (<-must(load.client.KeepAlive(ctx, lease.ID))).TTL, sessionTTL)
	equal("TTL of the first lease", must(load.client.KeepAliveOnce(ctx, load.lease)).TTL, sessionTTL)
}

// finish stops the candidates, lets a lease expire, and compares the watchers' records. All
// members must be running.
func (load *workload) finish() {
	load.stopping.Store(true)
	load.running.Wait()
	lease := must(load.client.Grant(ctx, 3)).ID
	last := must(load.client.Put(ctx, "/expiring", "", clientv3.WithLease(lease))).Header.Revision + 1
	for _, w := range load.watchers {
		await(func() bool { return w.revision.Load() == last })
		w.mutex.Lock()
		equal("events of a watcher", w.events, load.watchers[0].events)
		load.writes.Range(func(revision, value any) bool {
			if found := w.values[revision.(int64)]; found != value {
				panic(fmt.Sprintf("revision %d wrote %v, but a watcher saw %q", revision, value, found))
			}
			return true
		})
	}
	equal("keys of an expired lease", must(load.client.Get(ctx, "/expiring")).Count, 0)
}
