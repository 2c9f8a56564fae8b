package main

import (
	"context"
	"fmt"
	"path/filepath"
	"reflect"
	"runtime"
	"strings"
	"time"

	"go.uber.org/zap"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	// The time limit of a check, and the part of it that is reserved for cleanup.
	longest  = 30 * time.Second
	cleaning = 7 * time.Second
)

type check struct {
	name string
	run  func(*test)
}

// test holds a check's client, deadline and private key prefix.
type test struct {
	ctx       context.Context
	client    *clientv3.Client
	endpoints []string
	prefix    string
	newest    int64 // the latest revision in any response
	cleanups  []func(context.Context)
}

type outcome int

const (
	passed outcome = iota
	failed
	leftOut
)

// verdict is the panic value that ends a check early.
type verdict struct {
	outcome outcome
	why     string
}

// run gives a check its own client and returns how it ended, and why.
func run(c check, endpoints []string) (outcome, string) {
	ctx, cancel := context.WithTimeout(context.Background(), longest-cleaning)
	defer cancel()
	t := &test{ctx: ctx, endpoints: endpoints, prefix: fmt.Sprintf("interop/%x/%s/", time.Now().UnixNano(), c.name)}
	done := make(chan verdict, 1)
	go func() {
		defer func() {
			switch why := recover().(type) {
			case nil:
				done <- verdict{passed, ""}
			case verdict:
				done <- why
			default:
				done <- verdict{failed, fmt.Sprintf("panic: %v %s", why, place())}
			}
		}()
		defer t.end()
		t.client = t.connect()
		c.run(t)
	}()
	select {
	case v := <-done:
		return v.outcome, v.why
	case <-time.After(longest):
		return failed, fmt.Sprintf("took longer than %v", longest)
	}
}

// connect makes another client of the same cluster, closed at the end of the check.
func (t *test) connect(changes ...func(*clientv3.Config)) *clientv3.Client {
	config := clientv3.Config{Endpoints: t.endpoints, DialTimeout: 5 * time.Second, Logger: zap.NewNop()}
	for _, change := range changes {
		change(&config)
	}
	client, err := clientv3.New(config)
	t.ok(err)
	t.cleanup(func(context.Context) { client.Close() })
	return client
}

// cleanup runs a function when the check ends, the newest first.
func (t *test) cleanup(f func(context.Context)) { t.cleanups = append(t.cleanups, f) }

func (t *test) end() {
	ctx, cancel := context.WithTimeout(context.Background(), cleaning)
	defer cancel()
	for i := len(t.cleanups) - 1; i >= 0; i-- {
		t.cleanups[i](ctx)
	}
}

// fail ends the check. It must be called from the check's own goroutine.
func (t *test) fail(format string, args ...any) {
	panic(verdict{failed, fmt.Sprintf(format, args...) + " " + place()})
}

// leaveOut skips a check that the server's configuration does not support.
func (t *test) leaveOut(why string) { panic(verdict{leftOut, why}) }

func (t *test) ok(err error) {
	if err != nil {
		t.fail("%v", err)
	}
}

// same fails unless two values are equal.
func (t *test) same(what string, got, want any) {
	if !reflect.DeepEqual(got, want) {
		t.fail("%s is %s, not %s", what, shown(got), shown(want))
	}
}

// refused fails unless err is the error that was expected, both as a value and in its text.
func (t *test) refused(what string, err, want error) {
	if err == nil {
		t.fail("%s was accepted, not refused with %q", what, want)
	}
	if err != want && err.Error() != want.Error() {
		t.fail("%s was refused with %q, not %q", what, err, want)
	}
}

// within waits until a condition holds.
func (t *test) within(longest time.Duration, what string, condition func() bool) {
	for until := time.Now().Add(longest); !condition(); time.Sleep(20 * time.Millisecond) {
		if time.Now().After(until) {
			t.fail("%s did not happen within %v", what, longest)
		}
	}
}

func shown(value any) string {
	text := fmt.Sprintf("%v", value)
	if s, ok := value.(string); ok {
		text = fmt.Sprintf("%q", s)
	}
	if len(text) > 300 {
		text = fmt.Sprintf("%s... (%d bytes)", text[:300], len(text))
	}
	return text
}

// place returns the current line in the check's function.
func place() string {
	callers := make([]uintptr, 30)
	frames := runtime.CallersFrames(callers[:runtime.Callers(2, callers)])
	where := ""
	for {
		frame, more := frames.Next()
		if file := filepath.Base(frame.File); strings.HasPrefix(frame.Function, "main.") && file != "check.go" {
			where = fmt.Sprintf("(%s:%d)", file, frame.Line)
		}
		if !more {
			return where
		}
	}
}
