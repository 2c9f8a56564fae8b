package main

import (
	"context"
	"fmt"
	"maps"
	"sync"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/client-go/dynamic/dynamicinformer"
	"k8s.io/client-go/tools/cache"
)

// follower is an informer of one kind through one server.
type follower struct {
	through  string
	resource int
	informer cache.SharedIndexInformer
	mutex    sync.Mutex
	wrong    []string
}

// follow starts an informer for each kind and server. An object's number must never decrease.
func follow(ctx context.Context, servers []server, resources []resource) (all []*follower) {
	for _, s := range servers {
		factory := dynamicinformer.NewDynamicSharedInformerFactory(s.objects, 0)
		for n, r := range resources {
			f := &follower{through: s.name, resource: n, informer: factory.ForResource(r.at).Informer()}
			_, err := f.informer.AddEventHandler(cache.ResourceEventHandlerFuncs{UpdateFunc: func(old, now any) {
				before, after := old.(*unstructured.Unstructured), now.(*unstructured.Unstructured)
				if number(after) < number(before) {
					f.mutex.Lock()
					defer f.mutex.Unlock()
					f.wrong = append(f.wrong, fmt.Sprintf("an informer through the %s server saw %s at %d, then at %d",
						f.through, after.GetName(), number(before), number(after)))
				}
			}})
			check(err)
			all = append(all, f)
		}
		factory.Start(ctx.Done())
		factory.WaitForCacheSync(ctx.Done())
	}
	return all
}

func (f *follower) state() map[string]int64 {
	state := map[string]int64{}
	for _, o := range f.informer.GetStore().List() {
		state[o.(*unstructured.Unstructured).GetName()] = number(o.(*unstructured.Unstructured))
	}
	return state
}

// judge compares both servers' lists and the informers' caches with the workers' final state.
func judge(ctx context.Context, servers []server, resources []resource, done []*worker, followers []*follower) (wrong []string) {
	left := make([]map[string]int64, len(resources))
	for n := range resources {
		left[n] = map[string]int64{}
	}
	for _, w := range done {
		for at := range maps.Clone(w.unsure) {
			for !w.look(ctx, w.resources[at.resource].of(servers[0]), at) {
			}
		}
		for at, number := range w.left {
			if number != 0 {
				left[at.resource][at.name] = number
			}
		}
	}
	for n, r := range resources {
		for _, s := range servers {
			listed := map[string]int64{}
			for page := ""; ; {
				list, err := r.of(s).List(ctx, metav1.ListOptions{Limit: 100, Continue: page})
				check(err)
				for _, o := range list.Items {
					listed[o.GetName()] = number(&o)
				}
				if page = list.GetContinue(); page == "" {
					break
				}
			}
			if !maps.Equal(listed, left[n]) {
				wrong = append(wrong, fmt.Sprintf("the %s server lists %d objects of %s, which are not the %d that were left",
					s.name, len(listed), r.kind, len(left[n])))
			}
		}
	}
	for _, f := range followers {
		for until := time.Now().Add(30 * time.Second); !maps.Equal(f.state(), left[f.resource]); time.Sleep(100 * time.Millisecond) {
			if time.Now().After(until) {
				wrong = append(wrong, fmt.Sprintf("an informer through the %s server has not come to what was left", f.through))
				break
			}
		}
		f.mutex.Lock()
		wrong = append(wrong, f.wrong...)
		f.mutex.Unlock()
	}
	return wrong
}
