// Differ sends the same seeded random operations to two etcd servers and compares every answer.
package main

import (
	"context"
	"flag"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

const usage = `usage: differ [flags] LEFT RIGHT

LEFT and RIGHT are HOST:PORT of two servers that speak etcd's protocol and that nobody else uses meanwhile.
Start both fresh: revisions are compared as they are, so they have to begin alike. One of the two is usually a
real etcd. Exits with 1 at the first difference, having said how to see it again.

flags:
  --ops N            how many operations (default 20000)
  --seed N           where the random numbers begin (default 1)
  --aged N           first write and delete N keys; halfway through, delete more under a watch, and compact
  --skip NAME,...    leave out kinds of operations: ` + kindNames + `
  --differences N    go on until so many were found (default 1); what follows a first one may be its consequence
  --bend N           alter one field of the Nth answer of RIGHT, to see that a difference is found
  --show N           print operation N and both answers, also when they are alike
  --counts           print at the end how often each kind of operation had which outcome
`

func main() {
	flags := flag.NewFlagSet("differ", flag.ExitOnError)
	flags.Usage = func() { fmt.Fprint(os.Stderr, usage) }
	ops := flags.Int("ops", 20000, "")
	seed := flags.Int64("seed", 1, "")
	aged := flags.Int("aged", 0, "")
	skip := flags.String("skip", "", "")
	most := flags.Int("differences", 1, "")
	bend := flags.Int("bend", 0, "")
	show := flags.Int("show", -1, "")
	counts := flags.Bool("counts", false, "")
	addresses := parse(flags, os.Args[1:])
	if len(addresses) != 2 {
		flags.Usage()
		os.Exit(2)
	}
	weights, err := without(*skip)
	if err != nil {
		fmt.Fprintln(os.Stderr, "differ:", err)
		os.Exit(2)
	}
	d := &differ{script: newScript(*seed, weights), seed: *seed, ops: *ops, aged: *aged, skip: *skip, most: *most, bend: *bend, show: *show, outcomes: map[string]int{}, watching: !strings.Contains(*skip, "watch")}
	for i, address := range addresses {
		if d.sides[i], err = dial(address); err != nil {
			fmt.Fprintln(os.Stderr, "differ:", err)
			os.Exit(2)
		}
	}
	if err := d.begin(); err != nil {
		fmt.Fprintln(os.Stderr, "differ:", err)
		os.Exit(2)
	}
	began := time.Now()
	if d.aged > 0 {
		d.age(d.aged)
	}
	for d.step = 0; d.step < *ops; d.step++ {
		if d.aged > 0 && d.step == d.ops/2 {
			d.purge(d.aged * 3 / 10)
		}
		d.next()
	}
	if d.watching {
		d.settleEvents()
		d.checkHeaders()
	}
	if *counts {
		for _, outcome := range slices.Sorted(maps.Keys(d.outcomes)) {
			fmt.Printf("%8d %s\n", d.outcomes[outcome], outcome)
		}
	}
	fmt.Printf("differ: %d operations, %d answers and %d events compared in %.0f s, seed %d, differences: %d\n",
		*ops, d.answers, d.events, time.Since(began).Seconds(), *seed, d.found)
	if d.found > 0 {
		os.Exit(1)
	}
}

// parse accepts flags before, between and after the two addresses.
func parse(flags *flag.FlagSet, args []string) []string {
	var rest []string
	for len(args) > 0 {
		_ = flags.Parse(args)
		if args = flags.Args(); len(args) > 0 {
			rest, args = append(rest, args[0]), args[1:]
		}
	}
	return rest
}

// begin makes sure that both servers answer and have the same revision.
func (d *differ) begin() error {
	var revisions [2]int64
	for i, s := range d.sides {
		ctx, cancel := context.WithTimeout(context.Background(), patience)
		defer cancel()
		answer, err := s.kv.Range(ctx, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, CountOnly: true})
		if err != nil {
			return fmt.Errorf("%s does not answer: %v", s.address, err)
		}
		revisions[i] = answer.Header.GetRevision()
	}
	if revisions[0] != revisions[1] {
		return fmt.Errorf("the servers begin with different revisions, %d and %d: start both fresh", revisions[0], revisions[1])
	}
	d.script.now = revisions[0]
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	if hash, err := d.sides[0].maintenance.HashKV(ctx, &pb.HashKVRequest{}); err == nil {
		d.script.compacted = hash.CompactRevision
	}
	for i := 0; d.watching && i < streams; i++ {
		d.reopen(i)
	}
	return nil
}

// report prints a difference and ends the program when enough were found.
func (d *differ) report(what string, request string, where string, answers [2]string) {
	d.found++
	fmt.Printf("differ: DIFFERENCE, seed %d, operation %d: %s\n  request: %s\n  first differing field: %s\n  %s: %s\n  %s: %s\n",
		d.seed, d.step, what, request, where, d.sides[0].address, answers[0], d.sides[1].address, answers[1])
	if d.found >= d.most {
		length := fmt.Sprintf("--ops %d", d.step+1)
		if d.aged > 0 {
			length = fmt.Sprintf("--ops %d --aged %d", d.ops, d.aged)
		}
		again := fmt.Sprintf("differ %s %s --seed %d %s", d.sides[0].address, d.sides[1].address, d.seed, length)
		if d.skip != "" {
			again += " --skip " + d.skip
		}
		fmt.Printf("differ: again, on fresh servers: %s\n", again)
		os.Exit(1)
	}
}
