// Package rig runs etcd and quorate on loopback, and breaks them and the links between them.
package rig

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
)

const (
	firstPort  = 21000
	lastPort   = 23999
	blockPorts = 50
)

// doomed is set from the crash of a vital process until its site is closed.
var doomed atomic.Bool

// A Site is a folder and a block of ports. It owns the processes that run there.
type Site struct {
	Dir string

	claim     net.Listener
	mutex     sync.Mutex
	next, end int
	processes []*Process
	cleanups  []func()
}

// NewSite makes a folder in parent. It claims a block of ports by listening on the first, so that runs do not collide.
func NewSite(parent, name string) (*Site, error) {
	for base := firstPort; base+blockPorts-1 <= lastPort; base += blockPorts {
		claim, err := net.Listen("tcp", loopback(base))
		if err != nil {
			continue
		}
		dir, err := os.MkdirTemp(parent, "move-"+name+".")
		if err != nil {
			claim.Close()
			return nil, err
		}
		return &Site{Dir: dir, claim: claim, next: base + 1, end: base + blockPorts}, nil
	}
	return nil, fmt.Errorf("no free ports from %d to %d", firstPort, lastPort)
}

func loopback(port int) string { return fmt.Sprintf("127.0.0.1:%d", port) }

// Address returns an address that nobody listens on.
func (s *Site) Address() string {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	for s.next < s.end {
		address := loopback(s.next)
		s.next++
		if probe, err := net.Listen("tcp", address); err == nil {
			probe.Close()
			return address
		}
	}
	panic("the block of ports is used up")
}

// Path returns the path of a file in the site's folder.
func (s *Site) Path(name string) string { return filepath.Join(s.Dir, name) }

// OnClose registers a function that Close calls.
func (s *Site) OnClose(cleanup func()) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	s.cleanups = append(s.cleanups, cleanup)
}

// Close kills all processes of the site. The folder stays.
func (s *Site) Close() {
	s.mutex.Lock()
	processes, cleanups := s.processes, s.cleanups
	s.cleanups = nil
	s.mutex.Unlock()
	for _, process := range processes {
		process.Kill()
	}
	for _, cleanup := range cleanups {
		cleanup()
	}
	s.claim.Close()
	doomed.Store(false)
}

// Crashes names the processes that have ended although nobody killed them.
func (s *Site) Crashes() error {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	var all []error
	for _, process := range s.processes {
		all = append(all, process.Crash())
	}
	return errors.Join(all...)
}

// A Process is a server that can be killed and started again. Its output goes to NAME.log.
type Process struct {
	Name    string
	Command []string
	// If a vital process ends by itself, nothing is waited for any more.
	Vital bool

	log    string
	mutex  sync.Mutex
	handle *os.Process
	ended  chan struct{}
	killed atomic.Bool
	exit   error
}

// Process prepares a process without starting it.
func (s *Site) Process(name string, command ...string) *Process {
	process := &Process{Name: name, Command: command, log: s.Path(name + ".log")}
	s.mutex.Lock()
	defer s.mutex.Unlock()
	s.processes = append(s.processes, process)
	return process
}

// Start starts the process unless it is running.
func (p *Process) Start() error {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	if p.running() {
		return nil
	}
	log, err := os.OpenFile(p.log, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
	if err != nil {
		return err
	}
	defer log.Close()
	p.killed.Store(false)
	command := exec.Command(p.Command[0], p.Command[1:]...)
	command.Stdout, command.Stderr = log, log
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL, Setpgid: true}
	started, ended := make(chan error), make(chan struct{})
	go func() {
		// The kernel sends Pdeathsig when the parent's thread ends, so this thread must outlive the child.
		runtime.LockOSThread()
		defer close(ended)
		err := command.Start()
		started <- err
		if err == nil {
			if p.exit = command.Wait(); p.Vital && !p.killed.Load() {
				doomed.Store(true)
			}
		}
	}()
	if err := <-started; err != nil {
		return err
	}
	p.handle, p.ended = command.Process, ended
	return nil
}

func (p *Process) running() bool {
	select {
	case <-p.ended:
		return false
	default:
		return p.handle != nil
	}
}

// Kill sends SIGKILL and waits for the end.
func (p *Process) Kill() {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	if p.running() {
		p.killed.Store(true)
		p.handle.Kill()
		<-p.ended
	}
}

// Signal sends a signal if the process is running.
func (p *Process) Signal(signal syscall.Signal) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	if p.running() {
		p.handle.Signal(signal)
	}
}

// Crash returns an error if the process has ended by itself.
func (p *Process) Crash() error {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	if p.handle == nil || p.killed.Load() || p.running() {
		return nil
	}
	return fmt.Errorf("%s has ended by itself (%v); see %s", p.Name, p.exit, filepath.Base(p.log))
}

// Eventually repeats an attempt until it succeeds. Each attempt has three seconds.
func Eventually(what string, patience time.Duration, attempt func(context.Context) error) error {
	for end := time.Now().Add(patience); ; time.Sleep(50 * time.Millisecond) {
		ctx, cancel := context.WithTimeout(context.Background(), 3*time.Second)
		err := attempt(ctx)
		cancel()
		if err == nil {
			return nil
		}
		if doomed.Load() {
			return fmt.Errorf("a crash has ended the wait for %s: %w", what, err)
		}
		if time.Now().After(end) {
			return fmt.Errorf("waited %v for %s: %w", patience, what, err)
		}
	}
}

// Within returns a context that ends after the given time.
func Within(patience time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	context.AfterFunc(ctx, cancel)
	return ctx
}

// CPUSeconds returns the processor time that running processes have used so far.
func CPUSeconds(processes []*Process) (seconds float64) {
	for _, process := range processes {
		stat, _ := os.ReadFile(fmt.Sprintf("/proc/%d/stat", process.handle.Pid))
		if fields := strings.Fields(string(stat)); len(fields) > 14 {
			var user, system float64
			fmt.Sscan(fields[13]+" "+fields[14], &user, &system)
			seconds += (user + system) / 100
		}
	}
	return seconds
}
