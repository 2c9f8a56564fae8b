// Clients runs unmodified Consul applications against a running cluster: consul-template, Prometheus's
// service discovery, and the calls that Vault's storage and Traefik's provider make.
package main

import (
	"errors"
	"fmt"
	"io"
	"log"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/consul/api"
)

const usage = `usage: clients HOST:PORT[,HOST:PORT...] [CHECK...]

Prints one line for each check; exits with 1 if any failed. With CLUSTER=FILE, the cluster.json of ` + "`quorate dev`" + `,
servers are killed, too, and started again.
`

// patience is a timeout that is long enough for a busy machine.
const patience = 60 * time.Second

var errLeftOut = errors.New("no CLUSTER names the servers")

type check struct {
	name string
	run  func(*world) error
}

var checks = []check{
	{"template", rendersKeys},
	{"follow", follows},
	{"storage", stores},
	{"lock", locks},
	{"killed", goesOn},
}

// world holds the resources of one check.
type world struct {
	hosts  []string
	client *api.Client
	// scope is the prefix of all names that the check creates.
	scope string
}

func main() {
	if len(os.Args) < 2 || strings.HasPrefix(os.Args[1], "-") {
		fmt.Fprint(os.Stderr, usage)
		os.Exit(2)
	}
	names := os.Args[2:]
	for _, name := range names {
		if !slices.ContainsFunc(checks, func(c check) bool { return c.name == name }) {
			fmt.Fprintf(os.Stderr, "clients: no check is called %s\n", name)
			os.Exit(2)
		}
	}
	log.SetOutput(io.Discard) // The libraries log verbosely.
	hosts, failed := strings.Split(os.Args[1], ","), false
	for _, c := range checks {
		if len(names) > 0 && !slices.Contains(names, c.name) {
			continue
		}
		began := time.Now()
		scope := fmt.Sprintf("interop-%s-%x", c.name, began.UnixNano())
		err := c.run(&world{hosts, connect(hosts[0]), scope})
		if err == errLeftOut {
			fmt.Printf("left out %s: %v\n", c.name, err)
			continue
		}
		if err != nil {
			fmt.Printf("FAILED %s: %v\n", c.name, err)
			failed = true
			continue
		}
		fmt.Printf("ok %s (%.1f s)\n", c.name, time.Since(began).Seconds())
	}
	if failed {
		os.Exit(1)
	}
}

func connect(host string) *api.Client {
	client, err := api.NewClient(&api.Config{Address: host})
	if err != nil {
		fmt.Fprintln(os.Stderr, "clients:", err)
		os.Exit(2)
	}
	return client
}

// eventually retries until the function returns no error, or patience runs out.
func eventually(complaint func() error) error {
	for end := time.Now().Add(patience); ; time.Sleep(20 * time.Millisecond) {
		if err := complaint(); err == nil || time.Now().After(end) {
			return err
		}
	}
}

// first returns the first non-nil error.
func first(errors ...error) error {
	for _, err := range errors {
		if err != nil {
			return err
		}
	}
	return nil
}
