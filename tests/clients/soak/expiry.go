package main

import (
	"bytes"
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"os"
	"strconv"
	"time"

	"github.com/tikv/client-go/v2/oracle"
)

const (
	expiringPrefix = "login/"
	keysPerGroup   = 10
	groupInterval  = 100 * time.Millisecond
	ttl            = time.Minute
	// The checks sample the groups of the last two TTLs, so about half of them find expired keys.
	recentGroups = int(2 * ttl / groupInterval)
)

type object = map[string]any

// An expiringGroup holds the keys that one transaction has written with a TTL.
type expiringGroup struct {
	prefix    string
	committed time.Time
}

// jsonAPI is a client of the schedulers' JSON API, because client-go cannot set a TTL.
type jsonAPI []string

// expire writes new keys with a TTL until running ends, and never deletes them. Each key must exist
// until its deadline and no longer.
func expire(running context.Context, api jsonAPI) error {
	var groups []expiringGroup
	var number, live, expired int
	for range ticks(running, groupInterval) {
		// Ascending keys leave empty regions behind, and random keys leave gaps between live ones.
		number++
		prefix := fmt.Sprintf("%sascending/%09d/", expiringPrefix, number)
		if number%2 == 0 {
			prefix = fmt.Sprintf("%srandom/%016x/", expiringPrefix, rand.Uint64())
		}
		committed, err := api.putGroup(prefix)
		if err != nil {
			continue
		}
		groups = append(groups, expiringGroup{prefix, committed})

		sampled := groups[len(groups)-1-rand.N(min(len(groups), recentGroups))]
		count, at, err := api.count(sampled.prefix)
		if err != nil {
			continue
		}
		// The TTL counts from the start of the commit, which is at most one timeout before its end.
		age := at.Sub(sampled.committed)
		switch {
		case count == keysPerGroup && age <= ttl:
			live++
		case count == 0 && age >= ttl-attemptTimeout:
			expired++
		default:
			return fmt.Errorf("%s has %d keys %s after its commit", sampled.prefix, count, age)
		}
	}

	fmt.Fprintf(os.Stderr, "wrote %d of %d groups with a TTL, and found %d live and %d expired ones\n",
		len(groups), number, live, expired)
	if live == 0 || expired == 0 {
		return errors.New("the checks did not find both live and expired keys")
	}

	time.Sleep(ttl + attemptTimeout)
	count, _, err := api.count(expiringPrefix)
	if err == nil && count > 0 {
		return fmt.Errorf("%d keys have outlived their TTL", count)
	}
	return err
}

// putGroup writes a group of keys in one transaction, and returns the time of its commit timestamp.
func (api jsonAPI) putGroup(prefix string) (time.Time, error) {
	var puts []object
	for index := range keysPerGroup {
		value := base64.StdEncoding.EncodeToString(encode(1, valueBytes*3/4))
		put := object{"key": prefix + strconv.Itoa(index), "value": value, "ttl": int(ttl.Seconds())}
		puts = append(puts, object{"put": put})
	}
	return api.post("txn", object{"success": puts}, &object{})
}

// count returns the number of keys with a prefix, and the time of the snapshot.
func (api jsonAPI) count(prefix string) (int, time.Time, error) {
	var response struct{ Count int }
	at, err := api.post("count", object{"prefix": prefix}, &response)
	return response.Count, at, err
}

// post sends a request to a random scheduler, and returns the time of the response's timestamp.
func (api jsonAPI) post(route string, request object, response any) (time.Time, error) {
	body, err := json.Marshal(request)
	if err != nil {
		return time.Time{}, err
	}
	url := fmt.Sprintf("http://%s/api/v1/%s", api[rand.N(len(api))], route)
	client := http.Client{Timeout: attemptTimeout}
	received, err := client.Post(url, "application/json", bytes.NewReader(body))
	if err != nil {
		return time.Time{}, err
	}
	defer received.Body.Close()

	if received.StatusCode != http.StatusOK {
		return time.Time{}, fmt.Errorf("%s: %s", url, received.Status)
	}
	timestamp, err := strconv.ParseUint(received.Header.Get("Tinykv-Timestamp"), 10, 64)
	return oracle.GetTimeFromTS(timestamp), errors.Join(err, json.NewDecoder(received.Body).Decode(response))
}
