package main

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/consul-template/config"
	"github.com/hashicorp/consul-template/manager"
	"github.com/hashicorp/consul/api"
	"github.com/hashicorp/consul/api/watch"
	"github.com/hashicorp/go-hclog"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/common/model"
	"github.com/prometheus/common/promslog"
	"github.com/prometheus/prometheus/discovery"
	consul "github.com/prometheus/prometheus/discovery/consul"
	"github.com/prometheus/prometheus/discovery/targetgroup"
)

// follower is a program that follows a service at one server. It shows the ports of its healthy instances.
type follower struct {
	name  string
	start func(host, service string) (shows func() string, stop func(), err error)
}

var followers = []follower{
	{"consul-template", func(host, service string) (func() string, func(), error) {
		return renders(host, fmt.Sprintf(`{{range service %q}}{{.Port}} {{end}}`, service))
	}},
	{"prometheus", scrapes},
	{"traefik", routes},
}

// renders runs consul-template and reports the contents of the rendered file.
func renders(host, template string) (func() string, func(), error) {
	dir, err := os.MkdirTemp("", "interop-template-")
	if err != nil {
		return nil, nil, err
	}
	file := filepath.Join(dir, "out")
	settings := config.DefaultConfig().Merge(&config.Config{
		Consul:    &config.ConsulConfig{Address: config.String(host)},
		Templates: &config.TemplateConfigs{{Contents: config.String(template), Destination: config.String(file)}},
	})
	settings.Finalize()
	runner, err := manager.NewRunner(settings, false)
	if err != nil {
		return nil, nil, err
	}
	go runner.Start()
	shows := func() string {
		select {
		case err := <-runner.ErrCh:
			return fmt.Sprintf("it has given up: %v", err)
		default:
			text, _ := os.ReadFile(file)
			return strings.TrimSpace(string(text))
		}
	}
	return shows, func() { runner.StopImmediately(); os.RemoveAll(dir) }, nil
}

// scrapes runs Prometheus's service discovery and reports its targets.
func scrapes(host, service string) (func() string, func(), error) {
	registry := prometheus.NewRegistry()
	settings := consul.DefaultSDConfig
	settings.Server, settings.RefreshInterval = host, model.Duration(time.Second)
	settings.ServiceTags = []string{"followed"}
	metrics := settings.NewDiscovererMetrics(registry, discovery.NewRefreshMetrics(registry))
	found, err := consul.NewDiscovery(&settings, promslog.NewNopLogger(), metrics)
	if err != nil {
		return nil, nil, err
	}
	ctx, stop := context.WithCancel(context.Background())
	groups := make(chan []*targetgroup.Group)
	go found.Run(ctx, groups)
	ports := shared{}
	go func() {
		for {
			select {
			case <-ctx.Done():
				return
			case news := <-groups:
				for _, group := range news {
					if group.Source == service {
						ports.set(healthyTargets(group))
					}
				}
			}
		}
	}()
	return ports.get, stop, nil
}

func healthyTargets(group *targetgroup.Group) (ports []string) {
	for _, target := range group.Targets {
		if target["__meta_consul_health"] == api.HealthPassing {
			ports = append(ports, string(target["__meta_consul_service_port"]))
		}
	}
	return ports
}

// routes imitates Traefik's provider: it watches all services and checks, and lists the tagged instances after each change.
func routes(host, service string) (func() string, func(), error) {
	client, ports := connect(host), shared{}
	news := make(chan struct{}, 1)
	var plans []*watch.Plan
	for _, kind := range []string{"services", "checks"} {
		plan, err := watch.Parse(map[string]any{"type": kind})
		if err != nil {
			return nil, nil, err
		}
		plan.HybridHandler = func(watch.BlockingParamVal, any) {
			select {
			case news <- struct{}{}:
			default:
			}
		}
		go plan.RunWithClientAndHclog(client, hclog.NewNullLogger())
		plans = append(plans, plan)
	}
	ctx, cancel := context.WithCancel(context.Background())
	go func() {
		for {
			select {
			case <-ctx.Done():
				return
			case <-news:
				if found, err := listTagged(client, service); err == nil {
					ports.set(found)
					continue
				}
				time.Sleep(time.Second)
				select {
				case news <- struct{}{}:
				default:
				}
			}
		}
	}()
	stop := func() {
		cancel()
		for _, plan := range plans {
			plan.Stop()
		}
	}
	return ports.get, stop, nil
}

// listTagged pairs the catalog and health lists by position, so both must have the same order.
func listTagged(client *api.Client, service string) (ports []string, err error) {
	options := &api.QueryOptions{AllowStale: false, UseCache: false}
	all, _, err := client.Catalog().Services(options)
	if err != nil || !slices.Contains(all[service], "followed") {
		return nil, err
	}
	instances, _, err := client.Catalog().Service(service, "followed", options)
	if err != nil {
		return nil, err
	}
	healths, _, err := client.Health().Service(service, "followed", false, options)
	if err != nil {
		return nil, err
	}
	for i, instance := range instances {
		if i < len(healths) && healths[i].Checks.AggregatedStatus() == api.HealthPassing {
			ports = append(ports, fmt.Sprint(instance.ServicePort))
		}
	}
	return ports, nil
}

// shared is a list of ports that one goroutine writes and another reads.
type shared struct {
	lock sync.Mutex
	text string
}

func (s *shared) set(ports []string) {
	slices.Sort(ports)
	s.lock.Lock()
	defer s.lock.Unlock()
	s.text = strings.Join(ports, " ")
}

func (s *shared) get() string {
	s.lock.Lock()
	defer s.lock.Unlock()
	return s.text
}

// crowd is one of each follower, all at the same server.
type crowd map[string]func() string

func (w *world) gather(host string) (crowd, func(), error) {
	all, stops := crowd{}, []func(){}
	stop := func() {
		for _, stop := range stops {
			stop()
		}
	}
	for _, f := range followers {
		shows, end, err := f.start(host, w.scope)
		if err != nil {
			stop()
			return nil, nil, fmt.Errorf("%s: %w", f.name, err)
		}
		all[f.name] = shows
		stops = append(stops, end)
	}
	return all, stop, nil
}

// see waits until all followers report these ports.
func (c crowd) see(ports string) error {
	return eventually(func() error {
		for name, shows := range c {
			if found := shows(); found != ports {
				return fmt.Errorf("%s shows %q, not %q", name, found, ports)
			}
		}
		return nil
	})
}

// register adds an instance whose check keeps the given status.
func (w *world) register(client *api.Client, port int, status string) error {
	return client.Agent().ServiceRegister(&api.AgentServiceRegistration{
		ID: w.instance(port), Name: w.scope, Port: port, Tags: []string{"followed"},
		Check: &api.AgentServiceCheck{CheckID: w.instance(port), TTL: "10m", Status: status},
	})
}

func (w *world) instance(port int) string { return fmt.Sprintf("%s-%d", w.scope, port) }

func follows(w *world) error {
	all, stop, err := w.gather(w.hosts[len(w.hosts)-1])
	if err != nil {
		return err
	}
	defer stop()
	agent := w.client.Agent()
	steps := []struct {
		name string
		do   func() error
		see  string
	}{
		{"the first instance comes", func() error { return w.register(w.client, 81, api.HealthPassing) }, "81"},
		{"another one comes", func() error { return w.register(w.client, 82, api.HealthPassing) }, "81 82"},
		{"the first is ill", func() error { return agent.UpdateTTL(w.instance(81), "", api.HealthCritical) }, "82"},
		{"it is well again", func() error { return agent.UpdateTTL(w.instance(81), "", api.HealthPassing) }, "81 82"},
		{"it is being worked on", func() error { return agent.EnableServiceMaintenance(w.instance(81), "") }, "82"},
		{"it goes", func() error { return agent.ServiceDeregister(w.instance(81)) }, "82"},
		{"the last one goes", func() error { return agent.ServiceDeregister(w.instance(82)) }, ""},
	}
	for _, step := range steps {
		if err := first(step.do(), all.see(step.see)); err != nil {
			return fmt.Errorf("%s: %w", step.name, err)
		}
	}
	return nil
}

func rendersKeys(w *world) error {
	kv, key := w.client.KV(), w.scope+"/greeting"
	template := fmt.Sprintf(`{{key %q}}{{range ls %q}} {{.Key}}{{end}}`, key, w.scope)
	shows, stop, err := renders(w.hosts[0], template)
	if err != nil {
		return err
	}
	defer stop()
	steps := []struct{ key, value, see string }{
		{"greeting", "hello", "hello greeting"},
		{"greeting", "good day", "good day greeting"},
		{"place", "here", "good day greeting place"},
	}
	for _, step := range steps {
		if _, err := kv.Put(&api.KVPair{Key: w.scope + "/" + step.key, Value: []byte(step.value)}, nil); err != nil {
			return err
		}
		if err := (crowd{"consul-template": shows}).see(step.see); err != nil {
			return err
		}
	}
	_, err = kv.DeleteTree(w.scope, nil)
	return err
}
