// Runs two unmodified API servers on one etcd-compatible cluster. Custom resources are created, updated and deleted
// for several minutes, while client-go's informers follow through both servers.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"os"
	"os/exec"
	"sync"
	"time"

	apiextensionsv1 "k8s.io/apiextensions-apiserver/pkg/apis/apiextensions/v1"
	"k8s.io/apiextensions-apiserver/pkg/client/clientset/clientset"
	"k8s.io/apiextensions-apiserver/test/integration/fixtures"
	"k8s.io/client-go/dynamic"
)

const (
	namespace = "default"
	workers   = 8
	// Objects of each worker and kind.
	objects = 100
)

var (
	endpoints = flag.String("endpoints", "http://127.0.0.1:2379", "URLs of the servers, with commas between them")
	churning  = flag.Duration("churn", 10*time.Minute, "for how long objects change")
	harm      = flag.String("harm", "", "a shell command that harms the servers; it is run three times meanwhile")
)

// logger implements the interface that the API server's test fixtures need.
type logger struct{}

func (logger) Errorf(format string, args ...any) { log.Printf(format, args...) }
func (logger) Fatalf(format string, args ...any) { log.Fatalf(format, args...) }
func (logger) Logf(string, ...any)               {}

// server is one API server and its clients.
type server struct {
	name    string
	kinds   clientset.Interface
	objects dynamic.Interface
}

func start(name, prefix string) server {
	_, config, _, err := fixtures.StartDefaultServer(logger{}, "--etcd-prefix", prefix)
	check(err)
	config.QPS = -1
	kinds, err := clientset.NewForConfig(config)
	check(err)
	all, err := dynamic.NewForConfig(config)
	check(err)
	return server{name, kinds, all}
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	flag.Parse()
	log.SetFlags(log.Ltime)
	check(os.Setenv("KUBE_INTEGRATION_ETCD_URL", *endpoints))
	prefix := fmt.Sprintf("churn-%d", time.Now().UnixNano())
	servers := []server{start("first", prefix), start("second", prefix)}

	crds := []*apiextensionsv1.CustomResourceDefinition{
		fixtures.NewNoxuV1CustomResourceDefinition(apiextensionsv1.NamespaceScoped),
		fixtures.NewCurletV1CustomResourceDefinition(apiextensionsv1.NamespaceScoped),
	}
	var resources []resource
	for n, crd := range crds {
		made, err := fixtures.CreateNewV1CustomResourceDefinition(crd, servers[n].kinds, servers[n].objects)
		check(err)
		at := fixtures.GetGroupVersionResourcesOfCustomResource(made)[0]
		resources = append(resources, resource{at, made.Spec.Names.Kind})
	}
	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	followers := follow(ctx, servers, resources)
	log.Printf("two API servers run, %d objects of %d kinds change for %v", workers*objects*len(resources), len(resources), *churning)

	until := time.Now().Add(*churning)
	var all sync.WaitGroup
	done := make([]*worker, workers)
	for n := range done {
		done[n] = newWorker(n, servers, resources)
		all.Go(func() { done[n].work(ctx, until) })
	}
	var kinds int
	all.Go(func() { kinds = churnKinds(servers, until) })
	if *harm != "" {
		all.Go(func() {
			for range 3 {
				time.Sleep(*churning / 4)
				said, err := exec.Command("sh", "-c", *harm).CombinedOutput()
				log.Printf("harm is done: %v %s", err, said)
			}
		})
	}
	all.Wait()

	wrong := judge(ctx, servers, resources, done, followers)
	writes, failed, pause := 0, 0, time.Duration(0)
	for _, w := range done {
		writes, failed, pause = writes+w.writes, failed+w.failed, max(pause, w.pause)
		wrong = append(wrong, w.wrong...)
	}
	fmt.Printf("%d writes, %d without an answer, %.1f s without a write at most; %d kinds came and went\n",
		writes, failed, pause.Seconds(), kinds)
	for _, why := range wrong {
		fmt.Println("FAILED", why)
	}
	if len(wrong) > 0 || writes == 0 {
		os.Exit(1)
	}
	fmt.Println("ok")
}

// churnKinds defines kinds, creates objects of them, and deletes the kinds with all their objects.
func churnKinds(servers []server, until time.Time) (count int) {
	for ; time.Now().Before(until); count++ {
		s := servers[count%2]
		crd := fixtures.NewRandomNameV1CustomResourceDefinition(apiextensionsv1.NamespaceScoped)
		made, err := fixtures.CreateNewV1CustomResourceDefinition(crd, s.kinds, s.objects)
		if err != nil {
			log.Printf("a kind could not be made, it is tried again: %v", err)
			time.Sleep(time.Second)
			continue
		}
		at := resource{fixtures.GetGroupVersionResourcesOfCustomResource(made)[0], made.Spec.Names.Kind}
		for n := range 10 {
			_, _ = at.of(s).Create(context.Background(), at.object(fmt.Sprint("o-", n), 1), createOptions)
		}
		if err := fixtures.DeleteV1CustomResourceDefinition(made, s.kinds); err != nil {
			log.Printf("a kind could not be taken away: %v", err)
		}
		time.Sleep(5 * time.Second)
	}
	return count
}
