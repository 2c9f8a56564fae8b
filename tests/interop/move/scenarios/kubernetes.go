package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"time"

	"quorate/tests/interop/move/rig"
)

const (
	deploymentsPath = "/apis/apps/v1/namespaces/default/deployments"
	podsPath        = "/api/v1/namespaces/default/pods"
	mapsPath        = "/api/v1/namespaces/default/configmaps"
	leasePath       = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/kube-controller-manager"

	deployments = 3
	// startup is the time that a program of Kubernetes gets to start on a busy machine.
	startup = 3 * time.Minute
)

const kubeconfig = `{"apiVersion": "v1", "kind": "Config", "current-context": "move",
 "clusters": [{"name": "move", "cluster": {"server": %q, "certificate-authority": %q}}],
 "users": [{"name": "move", "user": {"client-certificate": %q, "client-key": %q}}],
 "contexts": [{"name": "move", "context": {"cluster": "move", "user": "move"}}]}`

const deployment = `{"metadata": {"name": %[1]q}, "spec": {"replicas": 2, "selector": {"matchLabels": {"app": %[1]q}},
 "template": {"metadata": {"labels": {"app": %[1]q}}, "spec": {"containers": [{"name": "main", "image": "none"}]}}}}`

// An object has the fields that the test reads, of whatever kind it is.
type object struct {
	Metadata struct {
		Name, ResourceVersion string
		Labels                map[string]string
	}
	Spec struct {
		HolderIdentity, RenewTime string
		LeaseTransitions          int
	}
	Items []object
}

// A plane is an API server and a controller manager. Its client never repeats a request, so that each failure shows.
type plane struct {
	server, controllers *rig.Process
	url                 string
	client              *http.Client

	mutex    sync.Mutex
	requests int
	slowest  time.Duration
	failures []error
	pods     map[string]string // The resource version of each pod, as the watch has told.
	events   int
}

// kubernetes scales deployments during handovers. There are no nodes, so the pods stay pending.
func kubernetes(t *trip) {
	expect(*kubeBin != "", "start this scenario with tests/interop/move/kubernetes")
	t.startBoth()
	p := t.startPlane()
	replicas := map[string]int{}
	for number := range deployments {
		name := fmt.Sprint("app-", number)
		must(p.call(soon(), "POST", deploymentsPath, fmt.Sprintf(deployment, name)))
		replicas[name] = 2
	}
	must(p.call(soon(), "POST", mapsPath, `{"metadata": {"name": "pulse"}}`))
	check(p.awaitPods(replicas))
	t.say("Kubernetes runs on etcd")
	t.move("check")
	t.start()

	p.server.Kill()
	p.useStore(t.quorate.Access)
	check(p.awaitControllers())
	t.say("the API server has been restarted on quorate")
	leaseBefore, countersBefore := must(p.get(soon(), leasePath)).Spec, must(p.alarmingCounters())
	kubectl := t.site.Process("kubectl", filepath.Join(*kubeBin, "kubectl"), "--kubeconfig", t.site.Path("kubeconfig"),
		"--cache-dir", t.site.Path("kubectl-cache"), "get", "deployments", "--watch")
	check(kubectl.Start())
	watching, stopWatching := context.WithCancel(context.Background())
	defer stopWatching()
	check(p.watchPods(watching))

	stopChurn := p.churn(replicas)
	defer stopChurn()
	for range min(*roundCount, 3) {
		for _, over := range []handover{forth, back} {
			time.Sleep(2 * *dwell)
			t.hand(over)
		}
	}
	time.Sleep(*dwell)
	stopChurn()

	check(p.awaitPods(replicas))
	check(p.awaitWatch())
	check(t.site.Crashes())
	check(p.awaitRenewal())
	if lease := must(p.get(soon(), leasePath)).Spec; lease.HolderIdentity != leaseBefore.HolderIdentity ||
		lease.LeaseTransitions != leaseBefore.LeaseTransitions {
		t.object("the controller manager's lease has changed from %+v to %+v", leaseBefore, lease)
	}
	for name, count := range must(p.alarmingCounters()) {
		// A cache that is started for the first time is no sign of a broken watch.
		if before, known := countersBefore[name]; count > before && (known || count > 1 || strings.Contains(name, "code=")) {
			t.object("the API server's counter %s has risen from %d to %d", name, before, count)
		}
	}
	stopWatching()
	p.mutex.Lock()
	defer p.mutex.Unlock()
	t.figures["requests"], t.figures["failures"], t.figures["pod_events"] = p.requests, len(p.failures), p.events
	t.figures["slowest_ms"] = milliseconds(p.slowest)
	t.say("%d requests, of which the slowest took %v; %d events of pods", p.requests, p.slowest, p.events)
	examples := errors.Join(p.failures[:min(len(p.failures), 5)]...)
	expect(examples == nil, "%d failures, such as: %v", len(p.failures), examples)
	kubectl.Kill()
	p.controllers.Kill()
	p.server.Kill()
	t.expectEqual(t.awaitCopy())
}

func (t *trip) startPlane() *plane {
	files, address := must(rig.NewCertificates(t.site)), t.site.Address()
	host, port, _ := strings.Cut(address, ":")
	p := &plane{url: "https://" + address, client: &http.Client{Transport: &http.Transport{TLSClientConfig: files.Client}}}
	config := fmt.Sprintf(kubeconfig, p.url, files.Authority, files.ClientCert, files.ClientKey)
	check(os.WriteFile(t.site.Path("kubeconfig"), []byte(config), 0o600))
	p.server = t.site.Process("kube-apiserver", filepath.Join(*kubeBin, "kube-apiserver"),
		"--bind-address", host, "--advertise-address", host, "--secure-port", port, "--endpoint-reconciler-type", "none",
		"--tls-cert-file", files.ServerCert, "--tls-private-key-file", files.ServerKey, "--client-ca-file", files.Authority,
		"--service-account-issuer", "https://move.test", "--service-account-key-file", files.ServerCert,
		"--service-account-signing-key-file", files.ServerKey, "--service-cluster-ip-range", "10.0.0.0/24",
		"--authorization-mode", "AlwaysAllow", "--etcd-compaction-interval", "10s", "--etcd-servers", "")
	p.controllers = t.site.Process("kube-controller-manager", filepath.Join(*kubeBin, "kube-controller-manager"),
		"--kubeconfig", t.site.Path("kubeconfig"), "--secure-port", "0", "--leader-elect", "--kube-api-qps", "100",
		"--service-account-private-key-file", files.ServerKey, "--flex-volume-plugin-dir", t.site.Path("volume-plugins"))
	p.useStore(t.etcd.Access)
	check(p.awaitControllers())
	return p
}

// useStore starts the API server and waits until it is ready.
func (p *plane) useStore(store rig.Access) {
	p.server.Command[len(p.server.Command)-1] = strings.Join(store.URLs(), ",")
	check(p.server.Start())
	check(rig.Eventually("the API server", startup, func(ctx context.Context) error {
		check(p.server.Crash())
		return errorOf(p.call(ctx, "GET", "/readyz", ""))
	}))
}

// awaitControllers starts the controller manager and waits until it leads. It exits if the API server was away for ten seconds,
// and is then started again, as the kubelet would do.
func (p *plane) awaitControllers() error {
	return rig.Eventually("the controller manager", startup, func(context.Context) error {
		return errors.Join(p.controllers.Start(), p.awaitRenewal(), p.controllers.Crash())
	})
}

func (p *plane) awaitRenewal() error {
	before, _ := p.get(soon(), leasePath)
	return rig.Eventually("a renewal of the leader's lease", 10*time.Second, func(ctx context.Context) error {
		now, err := p.get(ctx, leasePath)
		if err == nil && now.Spec.RenewTime == before.Spec.RenewTime {
			return errors.New("the last one was at " + now.Spec.RenewTime)
		}
		return err
	})
}

func (p *plane) open(ctx context.Context, method, path, body string) (io.ReadCloser, error) {
	request, err := http.NewRequestWithContext(ctx, method, p.url+path, strings.NewReader(body))
	if err != nil {
		return nil, err
	}
	request.Header.Set("Content-Type", "application/json")
	if method == "PATCH" {
		request.Header.Set("Content-Type", "application/merge-patch+json")
	}
	response, err := p.client.Do(request)
	if err != nil {
		return nil, err
	}
	if response.StatusCode >= 300 {
		defer response.Body.Close()
		text, _ := io.ReadAll(response.Body)
		return nil, fmt.Errorf("%s %s: %s: %s", method, path, response.Status, bytes.TrimSpace(text))
	}
	return response.Body, nil
}

func (p *plane) call(ctx context.Context, method, path, body string) ([]byte, error) {
	answer, err := p.open(ctx, method, path, body)
	if err != nil {
		return nil, err
	}
	defer answer.Close()
	return io.ReadAll(answer)
}

func (p *plane) get(ctx context.Context, path string) (found object, err error) {
	text, err := p.call(ctx, "GET", path, "")
	if err == nil {
		err = json.Unmarshal(text, &found)
	}
	return found, err
}

func (p *plane) fail(err error) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	p.failures = append(p.failures, fmt.Errorf("%s %w", time.Now().UTC().Format("15:04:05.000"), err))
}

// churn scales the deployments, writes and lists until the function that it returns is called. It keeps `replicas` up to date.
func (p *plane) churn(replicas map[string]int) (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	var all sync.WaitGroup
	every := func(interval time.Duration, request func() (method, path, body string)) {
		all.Go(func() {
			for ; ctx.Err() == nil; time.Sleep(interval) {
				method, path, body := request()
				began := time.Now()
				if _, err := p.call(soon(), method, path, body); err != nil {
					p.fail(err)
				}
				p.mutex.Lock()
				p.requests, p.slowest = p.requests+1, max(p.slowest, time.Since(began))
				p.mutex.Unlock()
			}
		})
	}
	every(500*time.Millisecond, func() (string, string, string) {
		name := fmt.Sprint("app-", rand.IntN(deployments))
		replicas[name] = 1 + rand.IntN(10)
		return "PATCH", deploymentsPath + "/" + name + "/scale", fmt.Sprintf(`{"spec": {"replicas": %d}}`, replicas[name])
	})
	every(20*time.Millisecond, func() (string, string, string) {
		return "PATCH", mapsPath + "/pulse", fmt.Sprintf(`{"data": {"at": "%d"}}`, time.Now().UnixNano())
	})
	every(100*time.Millisecond, func() (string, string, string) { return "GET", deploymentsPath, "" })
	every(100*time.Millisecond, func() (string, string, string) { return "GET", mapsPath + "/pulse", "" })
	every(time.Second, func() (string, string, string) { return "GET", "/readyz", "" })
	return func() {
		cancel()
		all.Wait()
	}
}

func versionsOf(list object) map[string]string {
	versions := map[string]string{}
	for _, pod := range list.Items {
		versions[pod.Metadata.Name] = pod.Metadata.ResourceVersion
	}
	return versions
}

// watchPods lists the pods and follows them with one watch, which must last until the context ends.
func (p *plane) watchPods(ctx context.Context) error {
	list, err := p.get(soon(), podsPath)
	if err != nil {
		return err
	}
	p.pods = versionsOf(list)
	stream, err := p.open(ctx, "GET", podsPath+"?watch=1&resourceVersion="+list.Metadata.ResourceVersion, "")
	if err != nil {
		return err
	}
	go func() {
		defer stream.Close()
		err := p.follow(json.NewDecoder(stream))
		if ctx.Err() == nil {
			p.fail(fmt.Errorf("the watch of the pods has ended: %w", err))
		}
	}()
	return nil
}

func (p *plane) follow(stream *json.Decoder) error {
	for last := 0; ; {
		var event struct {
			Type   string
			Object object
		}
		if err := stream.Decode(&event); err != nil {
			return err
		}
		pod := event.Object.Metadata
		version, _ := strconv.Atoi(pod.ResourceVersion)
		p.mutex.Lock()
		_, known := p.pods[pod.Name]
		if p.pods[pod.Name] = pod.ResourceVersion; event.Type == "DELETED" {
			delete(p.pods, pod.Name)
		}
		p.events++
		p.mutex.Unlock()
		if version <= last || known == (event.Type == "ADDED") {
			return fmt.Errorf("%s of %q at version %d, after version %d", event.Type, pod.Name, version, last)
		}
		last = version
	}
}

func (p *plane) awaitPods(replicas map[string]int) error {
	return rig.Eventually("the pods", startup, func(ctx context.Context) error {
		list, err := p.get(ctx, podsPath)
		counts := map[string]int{}
		for _, pod := range list.Items {
			counts[pod.Metadata.Labels["app"]]++
		}
		if err == nil && !maps.Equal(counts, replicas) {
			return fmt.Errorf("there are %v instead of %v", counts, replicas)
		}
		return err
	})
}

// awaitWatch waits until the events add up to the list.
func (p *plane) awaitWatch() error {
	return rig.Eventually("the watch of the pods", 20*time.Second, func(ctx context.Context) error {
		list, err := p.get(ctx, podsPath)
		p.mutex.Lock()
		defer p.mutex.Unlock()
		if err == nil && !maps.Equal(versionsOf(list), p.pods) {
			return errors.Join(fmt.Errorf("it has %v, the list has %v", p.pods, versionsOf(list)), errors.Join(p.failures...))
		}
		return err
	})
}

var alarming = regexp.MustCompile(`(?m)^(apiserver_(?:request_total\{code="5|watch_cache_initializations_total).*) (\d+)$`)

// alarmingCounters returns the API server's counts of failed requests, the controllers' included, and of the starts of its
// caches. A cache starts again when its watch on the store has broken.
func (p *plane) alarmingCounters() (map[string]int, error) {
	page, err := p.call(soon(), "GET", "/metrics", "")
	counters := map[string]int{}
	for _, line := range alarming.FindAllStringSubmatch(string(page), -1) {
		counters[line[1]], _ = strconv.Atoi(line[2])
	}
	if err == nil && len(counters) == 0 {
		err = errors.New("the API server does not count the starts of its caches")
	}
	return counters, err
}
