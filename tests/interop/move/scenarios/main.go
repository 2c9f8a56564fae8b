// Scenarios moves real etcd clusters to quorate and back. The script `run` builds and starts it.
package main

import (
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"quorate/tests/interop/move/rig"
)

var (
	rate       = flag.Int("rate", 2000, "writes per second")
	roundCount = flag.Int("rounds", 10, "rounds: how often to switch and go back")
	dwell      = flag.Duration("dwell", 4*time.Second, "rounds: the time in each phase")
	maxPause   = flag.Duration("max-pause", time.Second, "rounds, long-keys: the longest time without writes that passes")
	faultNames = flag.String("faults", "", "kills: only these faults, separated by commas: "+strings.Join(namesOfFaults(), ", "))
	keyCount   = flag.Int("keys", 1_000_000, "figures-loading: the number of keys of 1 KB")
	stateMB    = flag.Int("state-mb", 2000, "busy: the size of the state")
	memory     = flag.String("memory", "4G", "busy: the memory budget of each node")
	window     = flag.Duration("window", 15*time.Second, "figures-speed: the length of each measurement")
	kubeBin    = flag.String("kube-bin", "", "kubernetes: the folder of kube-apiserver, kube-controller-manager and kubectl")
	parentDir  = flag.String("dir", "", "the folder for the servers' data (default: that for temporary files)")
	keep       = flag.Bool("keep", false, "keep the data and the logs of scenarios that pass, too")
	out        = flag.String("out", "", "a folder for the figures, one JSON file for each scenario")
)

type scenario struct {
	name  string
	limit time.Duration
	run   func(*trip)
	// Scenarios on request only run if they are named.
	onRequest bool
}

func scenarios() []scenario {
	const usual = 10 * time.Minute
	return []scenario{
		{name: "short", limit: 3 * time.Minute, run: short},
		{name: "rounds", limit: usual + time.Duration(*roundCount)*(2**dwell+20*time.Second), run: rounds},
		{name: "kills-loading", limit: usual, run: killsWhileLoading},
		{name: "kills-following", limit: usual, run: killsWhileFollowing},
		{name: "kills-switch", limit: usual, run: killsDuringSwitch},
		{name: "kills-leading", limit: usual, run: killsWhileLeading},
		{name: "kills-back", limit: usual, run: killsDuringBack},
		{name: "behind", limit: usual, run: behind},
		{name: "compacting", limit: usual, run: compacting},
		{name: "lagging", limit: usual, run: lagging},
		{name: "users", limit: usual, run: users},
		{name: "tls", limit: usual, run: withTLS},
		{name: "large", limit: usual, run: large},
		{name: "long-keys", limit: usual, run: longKeys},
		{name: "compare", limit: usual, run: compare},
		{name: "detach", limit: usual, run: detach},
		{name: "import", limit: usual, run: importRunning},
		{name: "mistakes-restore-following", limit: usual, run: restoreWhileFollowing},
		{name: "mistakes-locked-out", limit: usual, run: lockedOut},
		{name: "mistakes-demoted", limit: usual, run: demotedUser},
		{name: "mistakes-two-clusters", limit: usual, run: twoClusters},
		{name: "mistakes-ping-flood", limit: usual, run: pingFlood},
		{name: "mistakes-long-key", limit: usual, run: overlongKey},
		{name: "mistakes-user", limit: usual, run: forgottenUser},
		{name: "mistakes-seal", limit: usual, run: removedSeal},
		{name: "mistakes-restore-leading", limit: usual, run: restoreWhileLeading},
		{name: "mistakes-port", limit: usual, run: openPort},
		{name: "mistakes-lock", limit: usual, run: forgottenLockHolder},
		{name: "mistakes-servers", limit: usual, run: wrongServers},
		{name: "metrics", limit: usual, run: metrics},
		{name: "figures-speed", limit: usual + 5**window, run: speed, onRequest: true},
		{name: "figures-loading", limit: 3 * usual, run: loading, onRequest: true},
		{name: "following-cost", limit: 2 * usual, run: followingCost, onRequest: true},
		{name: "busy", limit: 4 * usual, run: busy, onRequest: true},
		{name: "kubernetes", limit: 2 * usual, run: kubernetes, onRequest: true},
		{name: "etcd-alone", limit: usual, run: etcdAlone, onRequest: true},
	}
}

func usage() {
	var names []string
	for _, s := range scenarios() {
		names = append(names, s.name)
	}
	fmt.Fprintf(os.Stderr, "usage: tests/interop/move/run QUORATE [FLAG...] [SCENARIO...]\n\n")
	fmt.Fprintln(os.Stderr, "scenarios:", strings.Join(names, " "))
	fmt.Fprint(os.Stderr, "`kills`, `mistakes` and `figures` stand for all whose names begin so. See README.md.\n\n")
	flag.PrintDefaults()
	os.Exit(2)
}

// arguments allows flags between the other words.
func arguments() (words []string) {
	flag.Usage = usage
	for rest := os.Args[1:]; ; rest = flag.Args()[1:] {
		if flag.CommandLine.Parse(rest); flag.NArg() == 0 {
			return words
		}
		words = append(words, flag.Arg(0))
	}
}

func choose(names []string) (chosen []scenario) {
	if len(names) == 0 {
		return slices.DeleteFunc(scenarios(), func(s scenario) bool { return s.onRequest })
	}
	for _, name := range names {
		matching := slices.DeleteFunc(scenarios(), func(s scenario) bool { return !strings.HasPrefix(s.name+"-", name+"-") })
		if len(matching) == 0 {
			fmt.Fprintf(os.Stderr, "there is no scenario %q\n", name)
			usage()
		}
		chosen = append(chosen, matching...)
	}
	return chosen
}

func main() {
	words := arguments()
	if len(words) == 0 {
		usage()
	}
	var failed []string
	for _, s := range choose(words[1:]) {
		if err := play(s, words[0]); err != nil {
			fmt.Printf("%s: FAILED: %v\n", s.name, err)
			failed = append(failed, s.name)
		}
	}
	if len(failed) > 0 {
		fmt.Printf("FAILED with etcd %s: %s\n", rig.EtcdVersion(), strings.Join(failed, " "))
		os.Exit(1)
	}
}

func play(s scenario, program string) error {
	site, err := rig.NewSite(*parentDir, s.name)
	if err != nil {
		return err
	}
	// The servers end with this process.
	watchdog := time.AfterFunc(s.limit, func() { panic(fmt.Sprintf("%s takes more than %v; see %s", s.name, s.limit, site.Dir)) })
	defer watchdog.Stop()
	t := &trip{name: s.name, site: site, program: program, figures: map[string]any{}}
	began := time.Now()
	err = t.conclude(attempt(func() { s.run(t) }))
	site.Close()
	t.figures["scenario"], t.figures["etcd"], t.figures["took_s"] = s.name, rig.EtcdVersion(), time.Since(began).Seconds()
	if err != nil {
		t.figures["failed"] = strings.NewReplacer(site.Dir, "DIR", program, "quorate").Replace(err.Error())
	}
	if err = errors.Join(err, save(t)); err != nil {
		return fmt.Errorf("%w\n  the logs and the data are in %s", err, site.Dir)
	}
	fmt.Printf("%s: ok with etcd %s, in %.0f s\n", s.name, rig.EtcdVersion(), time.Since(began).Seconds())
	if *keep {
		fmt.Println("  the logs and the data are in", site.Dir)
		return nil
	}
	return os.RemoveAll(site.Dir)
}

func save(t *trip) error {
	text, err := json.MarshalIndent(t.figures, "", " ")
	if err != nil {
		return err
	}
	text = append(text, '\n')
	if err := os.WriteFile(t.site.Path("figures.json"), text, 0o644); err != nil || *out == "" {
		return err
	}
	if err := os.MkdirAll(*out, 0o755); err != nil {
		return err
	}
	return os.WriteFile(filepath.Join(*out, fmt.Sprintf("%s.%s.json", t.name, rig.EtcdVersion())), text, 0o644)
}

// A failure ends a scenario. It is raised by a panic, so that the scenarios read as lists of steps.
type failure struct{ error }

func attempt(steps func()) (err error) {
	defer func() {
		switch raised := recover().(type) {
		case nil:
		case failure:
			err = raised.error
		default:
			panic(raised)
		}
	}()
	steps()
	return nil
}

func check(err error) {
	if err != nil {
		panic(failure{err})
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func errorOf[T any](_ T, err error) error { return err }

func expect(holds bool, format string, values ...any) {
	if !holds {
		check(fmt.Errorf(format, values...))
	}
}
