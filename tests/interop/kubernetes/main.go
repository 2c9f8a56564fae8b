// The storage layer of kube-apiserver, unmodified, on a running server that speaks etcd's protocol.
package main

import (
	"flag"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"
)

const usage = `usage: kubernetes [--endpoints HOST:PORT,...] [--only CHECK,...] [--churn 1m]
                  [--cluster FILE --restart COMMAND]

Opens the store of kube-apiserver, with and without its watch cache, and prints one line for each check: "ok CHECK" or
"FAILED CHECK: why". Exits with 1 if any failed. All the while its compactor drops history, every ten seconds.

--churn    how long the last check changes 1,000 objects
--cluster  the file of a cluster that lists its nodes, as "quorate dev" writes it: one of them is killed in the middle
           of the churn
--restart  starts it again; the node's id comes after it. Of "quorate dev": "quorate dev restart --data DIR"

`

// check runs on one store. It also gets the direct store, for writes that bypass the cache.
type check struct {
	name   string
	run    func(*test)
	stores kinds
}

type kinds int

const (
	plain kinds = 1 << iota
	cached
)

var checks = slices.Concat(objectChecks, listChecks, watchChecks, churnChecks)

var (
	flags     = flag.NewFlagSet("kubernetes", flag.ExitOnError)
	endpoints = flags.String("endpoints", "127.0.0.1:2379", "")
	only      = flags.String("only", "", "")
	churning  = flags.Duration("churn", time.Minute, "")
	cluster   = flags.String("cluster", "", "")
	restart   = flags.String("restart", "", "")
)

func main() {
	flags.Usage = func() {
		fmt.Fprint(os.Stderr, usage, "checks:")
		for _, c := range checks {
			fmt.Fprint(os.Stderr, " ", c.name)
		}
		fmt.Fprintln(os.Stderr)
	}
	_ = flags.Parse(os.Args[1:])
	chosen := names(*only)
	for _, name := range chosen {
		if !slices.ContainsFunc(checks, func(c check) bool { return c.name == name }) {
			fmt.Fprintf(os.Stderr, "kubernetes: no check is called %q\n", name)
			flags.Usage()
			os.Exit(2)
		}
	}
	if (*cluster == "") != (*restart == "") {
		fmt.Fprintln(os.Stderr, "kubernetes: --cluster and --restart belong together")
		os.Exit(2)
	}
	failures := 0
	for _, c := range checks {
		if len(chosen) > 0 && !slices.Contains(chosen, c.name) {
			continue
		}
		for _, kind := range []kinds{plain, cached} {
			if c.stores&kind == 0 {
				continue
			}
			name := c.name
			if kind == cached {
				name += " (cached)"
			}
			began := time.Now()
			if why := run(c, kind); why != "" {
				failures++
				fmt.Printf("FAILED %s: %s\n", name, why)
				continue
			}
			fmt.Printf("ok %s (%.1f s)\n", name, time.Since(began).Seconds())
		}
	}
	if failures > 0 {
		os.Exit(1)
	}
}

func names(list string) []string {
	return strings.FieldsFunc(list, func(r rune) bool { return r == ',' })
}
