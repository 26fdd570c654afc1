// Money moves between accounts with client-go, until standard input ends. Half of the workers lock the accounts first, half
// find out when they commit; each transfer leaves a receipt. Then money and receipts are compared.
//
// Usage: bank SCHEDULER_HOST:PORT[,...] [AUTHORITY CERTIFICATE KEY]
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/tikv/client-go/v2/config"
	tikverr "github.com/tikv/client-go/v2/error"
	"github.com/tikv/client-go/v2/kv"
	"github.com/tikv/client-go/v2/txnkv"
	"github.com/tikv/client-go/v2/txnkv/transaction"
)

const (
	accounts = 40
	balance  = 1000
	workers  = 8
	// So many transfers are told of at once.
	told = 20
	// Conflicts of one transfer. The others get through meanwhile.
	attempts = 1000
)

// What a worker knows of a transfer.
type outcome int

const (
	done outcome = iota
	refused
	unknown
)

type transfer struct {
	from, to, amount int
	outcome          outcome
}

type bank struct {
	client *txnkv.Client
	made   atomic.Int64
}

func account(number int) []byte {
	return []byte(fmt.Sprintf("account-%03d", number))
}

func receipt(worker, number int) []byte {
	return []byte(fmt.Sprintf("receipt-%02d-%08d", worker, number))
}

func number(value []byte) (int, error) {
	return strconv.Atoi(string(value))
}

// Whether others were faster, and the transfer may begin anew.
func isConflict(err error) bool {
	var deadlock *tikverr.ErrDeadlock
	var retryable *tikverr.ErrRetryable
	// A killed leader loses its in-memory locks. As in TiKV, the commit then aborts if the key has a newer version.
	lostLock := err != nil && strings.Contains(err.Error(), "PessimisticLockNotFound")
	return lostLock || tikverr.IsErrWriteConflict(err) || errors.As(err, &deadlock) || errors.As(err, &retryable)
}

// The balances of two accounts, locked as of now.
func lock(ctx context.Context, client *txnkv.Client, txn *transaction.KVTxn, keys [2][]byte) ([2]int, error) {
	for {
		ts, err := client.GetTimestamp(ctx)
		if err != nil {
			return [2]int{}, err
		}
		lockCtx := kv.NewLockCtx(ts, kv.LockAlwaysWait, time.Now())
		lockCtx.InitReturnValues(len(keys))
		err = txn.LockKeys(ctx, lockCtx, keys[0], keys[1])
		if tikverr.IsErrWriteConflict(err) {
			continue
		}
		var found [2]int
		for i := 0; err == nil && i < len(keys); i++ {
			found[i], err = number(lockCtx.Values[string(keys[i])].Value)
		}
		return found, err
	}
}

func read(ctx context.Context, txn *transaction.KVTxn, keys [2][]byte) (found [2]int, err error) {
	for i := 0; err == nil && i < len(keys); i++ {
		var entry kv.ValueEntry
		if entry, err = txn.Get(ctx, keys[i]); err == nil {
			found[i], err = number(entry.Value)
		}
	}
	return found, err
}

// Makes a transfer, or says why it was not made. An error of the commit may leave it made.
func (b *bank) try(ctx context.Context, t *transfer, mark []byte, pessimistic bool) (committing bool, err error) {
	txn, err := b.client.Begin()
	if err != nil {
		return false, err
	}
	txn.SetPessimistic(pessimistic)
	txn.SetEnableAsyncCommit(t.amount%2 == 0)
	txn.SetEnable1PC(t.amount%3 == 0)
	keys := [2][]byte{account(t.from), account(t.to)}
	var found [2]int
	if pessimistic {
		found, err = lock(ctx, b.client, txn, keys)
	} else {
		found, err = read(ctx, txn, keys)
	}
	if err == nil {
		err = txn.Set(keys[0], []byte(strconv.Itoa(found[0]-t.amount)))
	}
	if err == nil {
		err = txn.Set(keys[1], []byte(strconv.Itoa(found[1]+t.amount)))
	}
	if err == nil {
		err = txn.Set(mark, []byte(strconv.Itoa(t.amount)))
	}
	if err != nil {
		_ = txn.Rollback()
		return false, err
	}
	return true, txn.Commit(ctx)
}

func (b *bank) work(ctx context.Context, worker int, stop *atomic.Bool) ([]transfer, error) {
	draw := rand.New(rand.NewSource(int64(worker)))
	var all []transfer
	for !stop.Load() {
		t := transfer{from: draw.Intn(accounts), amount: 1 + draw.Intn(20)}
		t.to = (t.from + 1 + draw.Intn(accounts-1)) % accounts
		mark := receipt(worker, len(all))
		for attempt := 1; ; attempt++ {
			committing, err := b.try(ctx, &t, mark, worker%2 == 0)
			if err == nil {
				break
			}
			if committing && tikverr.IsErrorUndetermined(err) {
				t.outcome = unknown
				break
			}
			if !isConflict(err) || attempt == attempts {
				return nil, fmt.Errorf("transfer %s: %w", mark, err)
			}
			if committing && stop.Load() {
				t.outcome = refused
				break
			}
		}
		all = append(all, t)
		if made := b.made.Add(1); made%told == 0 {
			fmt.Printf("%d transfers\n", made)
		}
	}
	return all, nil
}

// Compares what is there with what the workers know. Returns how many transfers nobody knew the end of.
func (b *bank) audit(ctx context.Context, all [][]transfer) (int, error) {
	txn, err := b.client.Begin()
	if err != nil {
		return 0, err
	}
	expected := make([]int, accounts)
	for i := range expected {
		expected[i] = balance
	}
	unknowns := 0
	for worker, transfers := range all {
		for i, t := range transfers {
			_, err := txn.Get(ctx, receipt(worker, i))
			if err != nil && !tikverr.IsErrNotFound(err) {
				return 0, err
			}
			isThere := err == nil
			if t.outcome == unknown {
				unknowns++
			} else if isThere != (t.outcome == done) {
				return 0, fmt.Errorf("%s is there: %t, its outcome was %d", receipt(worker, i), isThere, t.outcome)
			}
			if isThere {
				expected[t.from] -= t.amount
				expected[t.to] += t.amount
			}
		}
	}
	for i, wanted := range expected {
		entry, err := txn.Get(ctx, account(i))
		if err != nil {
			return 0, err
		}
		if found, err := number(entry.Value); err != nil || found != wanted {
			return 0, fmt.Errorf("%s has %q, its receipts say %d", account(i), entry.Value, wanted)
		}
	}
	return unknowns, nil
}

func run(endpoints string) error {
	ctx := context.Background()
	client, err := txnkv.NewClient(strings.Split(endpoints, ","))
	if err != nil {
		return err
	}
	defer client.Close()
	txn, err := client.Begin()
	if err != nil {
		return err
	}
	for i := 0; i < accounts; i++ {
		if err := txn.Set(account(i), []byte(strconv.Itoa(balance))); err != nil {
			return err
		}
	}
	if err := txn.Commit(ctx); err != nil {
		return err
	}
	b := &bank{client: client}
	var stop atomic.Bool
	var group sync.WaitGroup
	all, failures := make([][]transfer, workers), make([]error, workers)
	for worker := range workers {
		group.Add(1)
		go func() {
			defer group.Done()
			all[worker], failures[worker] = b.work(ctx, worker, &stop)
			if failures[worker] != nil {
				// Nobody waits for the others then.
				fmt.Println(failures[worker])
				os.Exit(1)
			}
		}()
	}
	_, _ = io.Copy(io.Discard, os.Stdin)
	stop.Store(true)
	group.Wait()
	unknowns, err := b.audit(ctx, all)
	if err != nil {
		return err
	}
	fmt.Printf("ok accounts and receipts agree; of %d transfers the client did not know the end of %d\n", b.made.Load(), unknowns)
	fmt.Printf("%d checks passed\n", b.made.Load()+accounts)
	return nil
}

func main() {
	if files := os.Args[2:]; len(files) == 3 {
		config.UpdateGlobal(func(settings *config.Config) {
			settings.Security = config.NewSecurity(files[0], files[1], files[2], nil)
		})
	}
	if err := run(os.Args[1]); err != nil {
		fmt.Println(err)
		os.Exit(1)
	}
}
