// Agent tests the agent endpoints with Consul's Go client: services with checks, TTL updates, maintenance,
// local health, and a probed check. It runs against both Consul and quorate.
package main

import (
	"fmt"
	"net"
	"os"
	"strings"
	"time"

	"github.com/hashicorp/consul/api"
)

const usage = "usage: agent HOST:PORT\n\nPrints one line for each check; exits with 1 if any failed.\n"

type check struct {
	name string
	run  func(*api.Client) error
}

var checks = []check{
	{"a service with a TTL check", refreshes},
	{"an unrefreshed check turns critical", expires},
	{"maintenance of a service and of the node", maintenance},
	{"a check that the server probes", probes},
	{"a plan for one local service", watches},
	{"the agent itself", itself},
}

func main() {
	if len(os.Args) != 2 || strings.HasPrefix(os.Args[1], "-") {
		fmt.Fprint(os.Stderr, usage)
		os.Exit(2)
	}
	client, err := api.NewClient(&api.Config{Address: os.Args[1]})
	if err != nil {
		fmt.Fprintln(os.Stderr, "agent:", err)
		os.Exit(1)
	}
	failed := 0
	for _, c := range checks {
		if err := c.run(client); err != nil {
			fmt.Printf("FAILED %s: %v\n", c.name, err)
			failed++
			continue
		}
		fmt.Println("ok", c.name)
	}
	if failed > 0 {
		os.Exit(1)
	}
}

func register(client *api.Client, name string, checks ...*api.AgentServiceCheck) (func(), error) {
	service := &api.AgentServiceRegistration{Name: name, Port: 80, Tags: []string{"a"}, Checks: checks}
	err := client.Agent().ServiceRegister(service)
	return func() { _ = client.Agent().ServiceDeregister(name) }, err
}

// until waits until a service's local health has the given status.
func until(client *api.Client, service, status string) error {
	found := ""
	for end := time.Now().Add(10 * time.Second); time.Now().Before(end); time.Sleep(50 * time.Millisecond) {
		var err error
		if found, _, err = client.Agent().AgentHealthServiceByID(service); err != nil {
			return err
		}
		if found == status {
			return nil
		}
	}
	return fmt.Errorf("%s is %s, not %s", service, found, status)
}

func refreshes(client *api.Client) error {
	end, err := register(client, "refreshed", &api.AgentServiceCheck{TTL: "2s"})
	if err != nil {
		return err
	}
	defer end()
	if err := until(client, "refreshed", "critical"); err != nil {
		return err
	}
	for n := 0; n < 10; n++ {
		if err := client.Agent().UpdateTTL("service:refreshed", "fine", api.HealthPassing); err != nil {
			return err
		}
		entries, _, err := client.Health().Service("refreshed", "a", true, nil)
		if err != nil || len(entries) != 1 {
			return fmt.Errorf("%d healthy instances, %v", len(entries), err)
		}
		time.Sleep(400 * time.Millisecond)
	}
	return nil
}

func expires(client *api.Client) error {
	end, err := register(client, "expiring", &api.AgentServiceCheck{TTL: "500ms", Status: api.HealthPassing})
	if err != nil {
		return err
	}
	defer end()
	if err := until(client, "expiring", "critical"); err != nil {
		return err
	}
	all, err := client.Agent().Checks()
	if err != nil {
		return err
	}
	if output := all["service:expiring"].Output; output != "TTL expired" {
		return fmt.Errorf("its output is %q", output)
	}
	return nil
}

func maintenance(client *api.Client) error {
	end, err := register(client, "maintained")
	if err != nil {
		return err
	}
	defer end()
	agent := client.Agent()
	steps := []struct {
		do     func() error
		status string
	}{
		{func() error { return agent.EnableServiceMaintenance("maintained", "a new disk") }, "critical"},
		{func() error { return agent.DisableServiceMaintenance("maintained") }, "passing"},
		{func() error { return agent.EnableNodeMaintenance("") }, "critical"},
		{func() error { return agent.DisableNodeMaintenance() }, "passing"},
	}
	for _, step := range steps {
		if err := step.do(); err != nil {
			return err
		}
		if err := until(client, "maintained", step.status); err != nil {
			return err
		}
	}
	return nil
}

func probes(client *api.Client) error {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	check := &api.AgentServiceCheck{TCP: listener.Addr().String(), Interval: "1s", Timeout: "1s"}
	end, err := register(client, "probed", check)
	if err != nil {
		return err
	}
	defer end()
	if err := until(client, "probed", "passing"); err != nil {
		return err
	}
	listener.Close()
	return until(client, "probed", "critical")
}

func watches(client *api.Client) error {
	end, err := register(client, "watched")
	if err != nil {
		return err
	}
	defer end()
	service, _, err := client.Agent().Service("watched", nil)
	if err != nil {
		return err
	}
	changed := make(chan error, 1)
	go func() {
		next, _, err := client.Agent().Service("watched", &api.QueryOptions{WaitHash: service.ContentHash, WaitTime: 8 * time.Second})
		if err == nil && next.Port != 81 {
			err = fmt.Errorf("its port is %d", next.Port)
		}
		changed <- err
	}()
	time.Sleep(200 * time.Millisecond)
	if err := client.Agent().ServiceRegister(&api.AgentServiceRegistration{Name: "watched", Port: 81}); err != nil {
		return err
	}
	return <-changed
}

func itself(client *api.Client) error {
	name, err := client.Agent().NodeName()
	if err != nil || name == "" {
		return fmt.Errorf("its node has no name: %v", err)
	}
	members, err := client.Agent().Members(false)
	if err != nil || len(members) == 0 {
		return fmt.Errorf("%d members: %v", len(members), err)
	}
	if _, err := client.Agent().Host(); err != nil {
		return err
	}
	if numbers, err := client.Agent().Metrics(); err != nil || len(numbers.Gauges) == 0 {
		return fmt.Errorf("no metrics: %v", err)
	}
	err = client.Agent().UpdateTTL("nobody", "", api.HealthPassing)
	if err == nil || !strings.Contains(err.Error(), "Unknown check ID") {
		return fmt.Errorf("an unknown check: %v", err)
	}
	return nil
}
