package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"time"

	"k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/client-go/dynamic"
)

var createOptions = metav1.CreateOptions{}

// resource is a kind of objects.
type resource struct {
	at   schema.GroupVersionResource
	kind string
}

func (r resource) of(s server) dynamic.ResourceInterface {
	return s.objects.Resource(r.at).Namespace(namespace)
}

// object builds an object that carries the number of its write.
func (r resource) object(name string, number int64) *unstructured.Unstructured {
	return &unstructured.Unstructured{Object: map[string]any{
		"apiVersion": r.at.GroupVersion().String(),
		"kind":       r.kind,
		"metadata":   map[string]any{"name": name, "namespace": namespace},
		"number":     number,
	}}
}

func number(o *unstructured.Unstructured) int64 {
	n, _, _ := unstructured.NestedInt64(o.Object, "number")
	return n
}

type name struct {
	resource int
	name     string
}

// worker is the only writer of its objects.
type worker struct {
	own       int
	servers   []server
	resources []resource
	// Each object's last confirmed number (0 if absent), and the numbers of later writes that got no response.
	left   map[name]int64
	unsure map[name][]int64

	next           int64
	writes, failed int
	pause          time.Duration
	wrong          []string
}

func newWorker(own int, servers []server, resources []resource) *worker {
	return &worker{own: own, servers: servers, resources: resources, left: map[name]int64{}, unsure: map[name][]int64{}}
}

func (w *worker) fail(format string, args ...any) {
	w.wrong = append(w.wrong, fmt.Sprintf(format, args...))
}

func (w *worker) work(ctx context.Context, until time.Time) {
	answered := time.Now()
	for time.Now().Before(until) {
		at := name{rand.IntN(len(w.resources)), fmt.Sprintf("w%d-%03d", w.own, rand.IntN(objects))}
		through := w.resources[at.resource].of(w.servers[rand.IntN(2)])
		if len(w.unsure[at]) > 0 && !w.look(ctx, through, at) {
			continue
		}
		w.next++
		left, wanted := w.left[at], w.next
		var err error
		switch {
		case left == 0:
			_, err = through.Create(ctx, w.resources[at.resource].object(at.name, wanted), createOptions)
		case rand.IntN(4) == 0:
			wanted = 0
			err = through.Delete(ctx, at.name, metav1.DeleteOptions{})
		default:
			err = w.update(ctx, through, at, wanted)
		}
		switch {
		case err == nil:
			w.left[at] = wanted
			w.writes++
			w.pause = max(w.pause, time.Since(answered))
			answered = time.Now()
		case errors.IsAlreadyExists(err), errors.IsNotFound(err), errors.IsConflict(err):
			w.fail("%v was left at %d by the only one who writes it: %v", at, left, err)
			w.unsure[at] = []int64{wanted}
		default:
			w.failed++
			w.unsure[at] = []int64{wanted}
			time.Sleep(100 * time.Millisecond)
		}
	}
}

// update reads the object and writes it back, as controllers do.
func (w *worker) update(ctx context.Context, through dynamic.ResourceInterface, at name, wanted int64) error {
	o, err := through.Get(ctx, at.name, metav1.GetOptions{})
	if err != nil {
		return err
	}
	if number(o) != w.left[at] {
		w.fail("%v was left at %d, and %d is read", at, w.left[at], number(o))
	}
	o.Object["number"] = wanted
	_, err = through.Update(ctx, o, metav1.UpdateOptions{})
	return err
}

// look determines the outcome of a write that got no response. It returns false if the read fails too.
func (w *worker) look(ctx context.Context, through dynamic.ResourceInterface, at name) bool {
	found := int64(0)
	o, err := through.Get(ctx, at.name, metav1.GetOptions{})
	switch {
	case err == nil:
		found = number(o)
	case !errors.IsNotFound(err):
		time.Sleep(100 * time.Millisecond)
		return false
	}
	may := found == w.left[at]
	for _, wanted := range w.unsure[at] {
		may = may || found == wanted
	}
	if !may {
		w.fail("%v was left at %d, perhaps at %v, and %d is read", at, w.left[at], w.unsure[at], found)
	}
	w.left[at] = found
	delete(w.unsure, at)
	return true
}
