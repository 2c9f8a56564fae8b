package rig

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"time"
)

// Quorate is a cluster of quorate's nodes. Its Access is that of the etcd doors.
type Quorate struct {
	Access
	Nodes []*Process
	// Patience limits the time of one command.
	Patience time.Duration

	site    *Site
	program string
	admins  []string
}

// Settings are keys of a node's configuration.
type Settings map[string]any

// NewQuorate writes the configurations of a cluster, with the given settings on top of the usual ones. It starts nothing.
func NewQuorate(site *Site, program string, nodes int, settings Settings) (*Quorate, error) {
	q := &Quorate{site: site, program: program, Patience: 2 * time.Minute}
	common := Settings{"memory": "1G", "disk": "2G", "cores": 1, "pin": "no", "zk": "off"}
	if nodes > 1 {
		var members []string
		for node := range nodes {
			members = append(members, fmt.Sprintf("%d=%s", node+1, site.Address()))
		}
		common["members"], common["peer-secret"] = members, site.Path("peer.secret")
		common["cluster"] = fmt.Sprintf("%x", rand.Text()[:16])
		if err := os.WriteFile(site.Path("peer.secret"), []byte(rand.Text()), 0o600); err != nil {
			return nil, err
		}
	}
	for key, value := range settings {
		common[key] = value
	}
	for node := range nodes {
		name := fmt.Sprintf("quorate-%d", node+1)
		q.Endpoints, q.admins = append(q.Endpoints, site.Address()), append(q.admins, site.Address())
		common["node"], common["data"] = node+1, site.Path(name)
		common["etcd"], common["admin"], common["native"] = q.Endpoints[node], q.admins[node], site.Address()
		if err := os.WriteFile(site.Path(name+".toml"), common.toml(), 0o644); err != nil {
			return nil, err
		}
		q.Nodes = append(q.Nodes, site.Process(name, program, "serve", "--config", site.Path(name+".toml")))
		q.Nodes[node].Vital = true
	}
	return q, nil
}

// toml relies on JSON and TOML spelling plain strings, numbers and lists alike.
func (s Settings) toml() []byte {
	var lines []string
	for key, value := range s {
		text, _ := json.Marshal(value)
		lines = append(lines, fmt.Sprintf("%s = %s\n", key, text))
	}
	slices.Sort(lines)
	return []byte(strings.Join(lines, ""))
}

// Found starts the cluster with empty disks, whatever it held before.
func (q *Quorate) Found() error {
	q.Kill()
	for _, node := range q.Nodes {
		if err := os.RemoveAll(q.site.Path(node.Name)); err != nil {
			return err
		}
		if _, err := q.Run("format", "--config", q.site.Path(node.Name+".toml")); err != nil {
			return err
		}
	}
	return q.Revive()
}

// Kill kills all nodes.
func (q *Quorate) Kill() {
	for _, node := range q.Nodes {
		node.Kill()
	}
}

// Revive starts the nodes that are not running, and waits until all agree on a leader.
func (q *Quorate) Revive() error {
	for _, node := range q.Nodes {
		if err := errors.Join(node.Crash(), node.Start()); err != nil {
			return err
		}
	}
	_, err := q.Leader()
	return err
}

// Leader returns the index of the node that all nodes take for the leader.
func (q *Quorate) Leader() (int, error) {
	var leader int
	err := Eventually("quorate's leader", 60*time.Second, func(ctx context.Context) error {
		for node, admin := range q.admins {
			page, err := fetch(ctx, "http://"+admin+"/status", nil)
			if err != nil {
				return err
			}
			var status struct{ Leader int }
			if err := json.Unmarshal(page, &status); err != nil {
				return err
			}
			if status.Leader == 0 || node > 0 && status.Leader != leader {
				return errors.New("the nodes do not agree on one")
			}
			leader = status.Leader
		}
		return nil
	})
	return leader - 1, err
}

// Run runs a command of quorate and returns all that it printed. The command and its output are added to commands.log.
func (q *Quorate) Run(words ...string) (string, error) {
	began := time.Now()
	printed, complaints, err := q.execute(Within(q.Patience), words)
	all := string(printed) + string(complaints)
	if log, failure := os.OpenFile(q.site.Path("commands.log"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644); failure == nil {
		fmt.Fprintf(log, "%s $ quorate %s\n%s(%v, error: %v)\n\n", began.UTC().Format("15:04:05.000"), strings.Join(words, " "),
			all, time.Since(began).Round(time.Millisecond), err)
		log.Close()
	}
	if err != nil {
		return all, fmt.Errorf("quorate %s: %w: %s", strings.Join(words[:2], " "), err, strings.TrimSpace(all))
	}
	return all, nil
}

func (q *Quorate) execute(ctx context.Context, words []string) (printed, complaints []byte, err error) {
	var out, errs bytes.Buffer
	command := exec.CommandContext(ctx, q.program, words...)
	command.Stdout, command.Stderr = &out, &errs
	err = command.Run()
	return out.Bytes(), errs.Bytes(), err
}

// Move runs `quorate move`.
func (q *Quorate) Move(words ...string) (string, error) { return q.Run(q.moveWords(words...)...) }

func (q *Quorate) moveWords(words ...string) []string {
	return slices.Concat([]string{"move"}, words, []string{"--admin", strings.Join(q.admins, ",")})
}

// Status is the output of `quorate move status --json`.
type Status struct {
	Alarm        string
	Lag          struct{ Ms, Revisions int64 }
	Compacted    int64
	Phase        string
	Revision     int64
	Verification *struct {
		Revision int64
		Equal    bool
	}
	Rollback *struct {
		Possible bool
		Reason   string
	}
	Errors  string
	Compare struct {
		OneIn              int64 `json:"one_in"`
		Reads, Differences int64
	}
	Text string `json:"-"`
}

// Proven says whether the last proof has found both systems equal.
func (s Status) Proven() bool { return s.Verification != nil && s.Verification.Equal }

// chart matches the part of a status that is too long for a message.
var chart = regexp.MustCompile(`"history": ?\[[^]]*\],? ?`)

// Status asks for the state of the move.
func (q *Quorate) Status(ctx context.Context) (Status, error) {
	printed, complaints, err := q.execute(ctx, q.moveWords("status", "--json"))
	if err != nil {
		return Status{}, fmt.Errorf("quorate move status: %w: %s", err, bytes.TrimSpace(complaints))
	}
	status := Status{Text: chart.ReplaceAllString(strings.Join(strings.Fields(string(printed)), " "), "")}
	err = json.Unmarshal(printed, &status)
	return status, err
}

// Await waits for a status that meets a condition.
func (q *Quorate) Await(what string, patience time.Duration, met func(Status) bool) (status Status, err error) {
	err = Eventually(what, patience, func(ctx context.Context) (err error) {
		if status, err = q.Status(ctx); err == nil && !met(status) {
			return fmt.Errorf("the status is %s", status.Text)
		}
		return err
	})
	return status, err
}
