package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"time"

	"github.com/hashicorp/consul/api"
)

// server is a line of cluster.json.
type server struct {
	ID, PID int
	Consul  string
	Peer    string
}

func cluster() (all struct{ Nodes []server }, err error) {
	text, err := os.ReadFile(os.Getenv("CLUSTER"))
	if err == nil {
		err = json.Unmarshal(text, &all)
	}
	return all, err
}

// kill kills the server abruptly and returns a function that restarts it.
func (s server) kill() (restart func() error, err error) {
	program, err := os.Readlink(fmt.Sprintf("/proc/%d/exe", s.PID))
	if err != nil {
		return nil, err
	}
	process, err := os.FindProcess(s.PID)
	if err != nil {
		return nil, err
	}
	restart = func() error {
		data := filepath.Dir(os.Getenv("CLUSTER"))
		out, err := exec.Command(program, "dev", "restart", fmt.Sprint(s.ID), "--data", data).CombinedOutput()
		if err != nil {
			return fmt.Errorf("%w: %s", err, out)
		}
		return nil
	}
	return restart, process.Kill()
}

// goesOn kills the leader, and then the server that all clients use.
func goesOn(w *world) error {
	if os.Getenv("CLUSTER") == "" {
		return errLeftOut
	}
	all, err := cluster()
	if err != nil {
		return err
	}
	address, err := w.client.Status().Leader()
	if err != nil {
		return err
	}
	var leader, own, other server
	for _, s := range all.Nodes {
		switch {
		case s.Peer == address:
			leader = s
		case own.ID == 0:
			own = s
		default:
			other = s
		}
	}
	if leader.ID == 0 || other.ID == 0 {
		return fmt.Errorf("three servers are needed, and one of them at %q leads: %v", address, all.Nodes)
	}
	shown, stop, err := w.gather(own.Consul)
	if err != nil {
		return err
	}
	defer stop()
	lock, err := w.lock(connect(own.Consul), "holder")
	if err != nil {
		return err
	}
	lost, err := lock.Lock(nil)
	if err != nil {
		return err
	}
	elsewhere := connect(other.Consul)
	if err := first(w.register(elsewhere, 81, api.HealthPassing), shown.see("81")); err != nil {
		return err
	}
	for _, step := range []struct {
		port   int
		victim server
		see    string
	}{{82, leader, "81 82"}, {83, own, "81 82 83"}} {
		restart, err := step.victim.kill()
		if err != nil {
			return err
		}
		killed := time.Now()
		err = eventually(func() error { return w.register(elsewhere, step.port, api.HealthPassing) })
		pause := time.Since(killed)
		if step.victim == leader && err == nil {
			err = shown.see(step.see) // Before the server is back.
		}
		if err = first(err, restart(), shown.see(step.see)); err != nil {
			return fmt.Errorf("after server %d was killed: %w", step.victim.ID, err)
		}
		fmt.Printf("   server %d killed: a write after %.1f s, all clients up to date after %.1f s\n",
			step.victim.ID, pause.Seconds(), time.Since(killed).Seconds())
	}
	select {
	case <-lost:
		return errors.New("the lock was lost with a server")
	default:
		return lock.Unlock()
	}
}
