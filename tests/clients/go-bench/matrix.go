package main

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
)

// A distribution returns a generator of numbers below keysPerClient.
type distribution func(*rand.Rand) func() uint64

var distributions = map[string]distribution{
	"uniform": func(random *rand.Rand) func() uint64 {
		return func() uint64 { return random.Uint64N(keysPerClient) }
	},
	"zipfian": func(random *rand.Rand) func() uint64 {
		zipf := rand.NewZipf(random, 1.01, 1, keysPerClient-1)
		// Multiplying by a prime scatters the popular keys over the regions.
		return func() uint64 { return zipf.Uint64() * 991 % keysPerClient }
	},
}

// A matrix selects the combinations to measure.
type matrix struct {
	regions   []int
	keys      []string
	workloads []workload
}

func (m *matrix) registerFlags() {
	listFlag(&m.regions, "regions", "1,1000,10000", func(text string) (int, bool) {
		count, err := strconv.Atoi(text)
		return count, err == nil && count >= 1 && count <= keyCount/keysPerRegionMin
	})
	listFlag(&m.keys, "keys", "uniform,zipfian", func(name string) (string, bool) {
		return name, distributions[name] != nil
	})
	listFlag(&m.workloads, "workloads", "raw-get,raw-put,txn-read,txn-write,txn-transfer,txn-get10,txn-put10", func(name string) (workload, bool) {
		i := slices.IndexFunc(workloads, func(w workload) bool { return w.name == name })
		return workloads[max(i, 0)], i >= 0
	})
}

func (m *matrix) workloadsOf(api string) []workload {
	return slices.DeleteFunc(slices.Clone(m.workloads), func(w workload) bool {
		return !strings.HasPrefix(w.name, api)
	})
}

// listFlag defines a flag whose value is a comma-separated list.
func listFlag[T any](list *[]T, name, defaults string, parse func(string) (T, bool)) {
	set := func(text string) error {
		*list = nil
		for word := range strings.SplitSeq(text, ",") {
			item, ok := parse(word)
			if !ok {
				return fmt.Errorf("%q is not supported", word)
			}
			*list = append(*list, item)
		}
		return nil
	}
	if err := set(defaults); err != nil {
		panic(err)
	}
	flag.Func(name, "comma-separated `list` (default "+defaults+")", set)
}
