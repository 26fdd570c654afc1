package main

import (
	"context"
	"fmt"
	"strings"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.etcd.io/etcd/client/v3/namespace"
)

// checkAPI checks each call once, with keys under prefix. It needs the cluster to itself.
func checkAPI(client *clientv3.Client, prefix string) {
	client.KV = namespace.NewKV(client.KV, prefix)
	client.Watcher = namespace.NewWatcher(client.Watcher, prefix)
	client.Lease = namespace.NewLease(client.Lease, prefix)
	checkKeys(client)
	checkLeases(client)
	checkWatches(client)
	checkMutex(client)
}

func pairs(kvs []*mvccpb.KeyValue) string {
	var words []string
	for _, kv := range kvs {
		words = append(words, fmt.Sprintf("%s=%s", kv.Key, kv.Value))
	}
	return strings.Join(words, " ")
}

func checkKeys(client *clientv3.Client) {
	first := must(client.Put(ctx, "k/b", "1")).Header.Revision
	must(client.Put(ctx, "k/a", "2"))
	equal("previous value", string(must(client.Put(ctx, "k/b", "3", clientv3.WithPrevKV())).PrevKv.Value), "1")
	list := func(options ...clientv3.OpOption) string {
		return pairs(must(client.Get(ctx, "k/", append(options, clientv3.WithPrefix())...)).Kvs)
	}
	equal("range", list(), "k/a=2 k/b=3")
	equal("old revision", list(clientv3.WithRev(first)), "k/b=1")
	equal("oldest key", list(clientv3.WithFirstCreate()...), "k/b=3")
	equal("newest key", list(clientv3.WithLastCreate()...), "k/a=2")
	equal("filter", list(clientv3.WithMaxCreateRev(first), clientv3.WithKeysOnly()), "k/b=")

	txn := must(client.Txn(ctx).
		If(clientv3.Compare(clientv3.Value("k/b"), "=", "3"), clientv3.Compare(clientv3.Version("k/b"), ">", 1)).
		Then(clientv3.OpDelete("k/a"), clientv3.OpPut("k/c", "4"), clientv3.OpGet("k/", clientv3.WithPrefix())).
		Commit())
	equal("a txn takes one revision", txn.Header.Revision, first+3)
	equal("a txn reads its writes", pairs(txn.Responses[2].GetResponseRange().Kvs), "k/b=3 k/c=4")
	equal("deleted keys", must(client.Delete(ctx, "k/", clientv3.WithPrefix())).Deleted, 2)

	twice := client.Txn(ctx).Then(clientv3.OpPut("k/a", ""), clientv3.OpDelete("k/a"))
	rejected(errorOf(twice.Commit()), rpctypes.ErrDuplicateKey)
	rejected(errorOf(client.Put(ctx, "k/a", "", clientv3.WithIgnoreValue())), rpctypes.ErrKeyNotFound)
	rejected(errorOf(client.Put(ctx, "k/a", strings.Repeat("x", 1600<<10))), rpctypes.ErrRequestTooLarge)
	rejected(errorOf(client.Get(ctx, "k/a", clientv3.WithRev(first+100))), rpctypes.ErrFutureRev)
	must(client.Compact(ctx, first+1))
	rejected(errorOf(client.Get(ctx, "k/a", clientv3.WithRev(first))), rpctypes.ErrCompacted)
	cancelled := <-client.Watch(ctx, "k/a", clientv3.WithRev(first))
	equal("revision of a cancelled watcher", cancelled.CompactRevision, first+1)
}

func checkLeases(client *clientv3.Client) {
	lease := must(client.Grant(ctx, 600)).ID
	must(client.Put(ctx, "l/a", "", clientv3.WithLease(lease)))
	last := must(client.Put(ctx, "l/b", "", clientv3.WithLease(lease))).Header.Revision
	equal("renewed TTL", must(client.KeepAliveOnce(ctx, lease)).TTL, 600)
	status := must(client.TimeToLive(ctx, lease, clientv3.WithAttachedKeys()))
	equal("TTL and keys", []int64{status.GrantedTTL, int64(len(status.Keys))}, []int64{600, 2})
	equal("leases", must(client.Leases(ctx)).Leases, []clientv3.LeaseStatus{{ID: lease}})
	equal("a revocation takes one revision", must(client.Revoke(ctx, lease)).Header.Revision, last+1)
	equal("keys of a revoked lease", must(client.Get(ctx, "l/", clientv3.WithPrefix())).Count, 0)
	equal("TTL of a revoked lease", must(client.TimeToLive(ctx, lease)).TTL, -1)
	rejected(errorOf(client.KeepAliveOnce(ctx, lease)), rpctypes.ErrLeaseNotFound)
	rejected(errorOf(client.Put(ctx, "l/a", "", clientv3.WithLease(lease))), rpctypes.ErrLeaseNotFound)
	rejected(errorOf(client.Grant(ctx, 1<<40)), rpctypes.ErrLeaseTTLTooLarge)
}

func checkWatches(client *clientv3.Client) {
	ctx, cancel := context.WithCancel(clientv3.WithRequireLeader(ctx))
	defer cancel()
	first := must(client.Put(ctx, "w/a", "1")).Header.Revision
	deletions := client.Watch(ctx, "w/", clientv3.WithPrefix(), clientv3.WithFilterPut(), clientv3.WithPrevKV())
	must(client.Put(ctx, "w/a", "2"))
	last := must(client.Delete(ctx, "w/a")).Header.Revision
	deletion := (<-deletions).Events[0]
	equal("filtered event", fmt.Sprint(deletion.Type, " ", string(deletion.PrevKv.Value)), "DELETE 2")
	if err := client.RequestProgress(ctx); err != nil {
		panic(err)
	}
	equal("progress", (<-deletions).Header.Revision, last)

	var revisions []int64
	for history := client.Watch(ctx, "w/a", clientv3.WithRev(first)); len(revisions) < 3; {
		for _, event := range (<-history).Events {
			revisions = append(revisions, event.Kv.ModRevision)
		}
	}
	equal("past events", revisions, []int64{first, first + 1, last})

	// One revision of 5 MiB is more than one fragment, and more than gRPC's default message size.
	large := client.Watch(ctx, "large/", clientv3.WithPrefix(), clientv3.WithFilterPut(), clientv3.WithPrevKV(), clientv3.WithFragment())
	for number := 0; number < 5; number++ {
		must(client.Put(ctx, fmt.Sprint("large/", number), strings.Repeat("x", 1<<20)))
	}
	equal("large response", len(must(client.Delete(ctx, "large/", clientv3.WithPrefix(), clientv3.WithPrevKV())).PrevKvs), 5)
	equal("fragmented events", len((<-large).Events), 5)
}

func checkMutex(client *clientv3.Client) {
	holder, waiter := must(concurrency.NewSession(client)), must(concurrency.NewSession(client))
	defer waiter.Close()
	equal("first lock", concurrency.NewMutex(holder, "m").Lock(ctx), nil)
	mutex := concurrency.NewMutex(waiter, "m")
	rejected(mutex.TryLock(ctx), concurrency.ErrLocked)
	go holder.Close()
	equal("lock after the holder has left", mutex.Lock(ctx), nil)
}
