package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/anishathalye/porcupine"
	tikverr "github.com/tikv/client-go/v2/error"
	"github.com/tikv/client-go/v2/txnkv"
)

const (
	registerClients  = 5
	registerInterval = 50 * time.Millisecond
	// The clients share a few registers, and replace them regularly to keep each history short.
	liveRegisters    = 3
	registerLifetime = 10 * time.Second
)

// never is the end of an operation whose outcome is unknown.
const never = math.MaxInt64

// An operation is a "read" that has seen old, a "put" of new, or a "swap" of old for new.
type operation struct {
	kind     string
	old, new uint64
	// isUndetermined marks a write that may or may not take effect.
	isUndetermined bool
}

var model = porcupine.Model{
	Init: func() any { return uint64(absent) },
	Step: func(state, input, _ any) (bool, any) {
		switch op := input.(operation); {
		case op.kind == "read":
			return state == op.old, state
		case op.kind == "put" || state == op.old:
			return true, op.new
		default:
			return op.isUndetermined, state
		}
	},
}

type registers struct {
	client *txnkv.Client
	start  time.Time
	// clock orders the starts and ends of all operations, and gives each write a unique number.
	clock     atomic.Int64
	mutex     sync.Mutex
	histories map[string][]porcupine.Operation
}

func newRegisters(client *txnkv.Client) *registers {
	return &registers{client: client, start: time.Now(), histories: map[string][]porcupine.Operation{}}
}

func (r *registers) run(running context.Context) {
	for range ticks(running, registerInterval) {
		// The registers are spread among the overwritten keys, and so among the regions.
		number := int(time.Since(r.start)/registerLifetime)*liveRegisters + rand.N(liveRegisters)
		key := fmt.Appendf(keyAt(number*7919%(writers*keysPerWriter)), "/register/%d", number)
		r.perform(key, []string{"read", "put", "swap"}[rand.N(3)])
	}
}

// perform runs one operation, and records it unless it has certainly had no effect.
func (r *registers) perform(key []byte, kind string) error {
	begin := r.clock.Add(1)
	op := operation{kind: kind, new: uint64(begin)}
	isWritten := false
	err := attempt(r.client, func(ctx context.Context, txn *txnkv.KVTxn) (err error) {
		if kind != "put" {
			op.old, err = get(ctx, txn, key)
		}
		if err != nil || kind == "read" {
			return err
		}
		isWritten = true
		return txn.Set(key, encode(op.new, 8))
	})

	end := r.clock.Add(1)
	if err != nil {
		if !isWritten || tikverr.IsErrWriteConflict(err) {
			return err
		}
		op.isUndetermined, end = true, never
	}

	r.mutex.Lock()
	defer r.mutex.Unlock()
	recorded := porcupine.Operation{Input: op, Call: begin, Return: end}
	r.histories[string(key)] = append(r.histories[string(key)], recorded)
	return err
}

// check reads each register once more, saves the histories, and checks them with Porcupine.
func (r *registers) check(historyFile string) error {
	staleRead := []porcupine.Operation{
		{Input: operation{kind: "put", new: 1}, Call: 1, Return: 2},
		{Input: operation{kind: "read", old: absent}, Call: 3, Return: 4},
	}
	if porcupine.CheckOperations(model, staleRead) {
		return errors.New("the model accepts a stale read")
	}

	var lines bytes.Buffer
	var failures []error
	for key := range r.histories {
		if err := r.perform([]byte(key), "read"); err != nil {
			return fmt.Errorf("cannot read %s: %w", key, err)
		}
		for _, recorded := range r.histories[key] {
			op := recorded.Input.(operation)
			fmt.Fprintln(&lines, key, op.kind, op.old, op.new, recorded.Call, recorded.Return)
		}

		verdict := porcupine.CheckOperationsTimeout(model, r.histories[key], time.Minute)
		if verdict != porcupine.Ok {
			failures = append(failures, fmt.Errorf("Porcupine's verdict on %s is %s", key, verdict))
		}
	}

	fmt.Fprintf(os.Stderr, "Porcupine has checked %d registers\n", len(r.histories))
	return errors.Join(append(failures, os.WriteFile(historyFile, lines.Bytes(), 0o644))...)
}
