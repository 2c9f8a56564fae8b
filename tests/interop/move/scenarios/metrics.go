package main

import (
	"context"
	"io"
	"maps"
	"net/http"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"quorate/tests/interop/move/rig"
)

// leftOut matches etcd's metrics that describe nothing in quorate.
var leftOut = regexp.MustCompile(`^(` + strings.Join([]string{
	`go_`, `promhttp_`, `etcd_server_go_version`, // Go's runtime
	`etcd_debugging_disk_backend_`, `etcd_snap_(db_)?fsync`, `etcd_debugging_snap_save_marshalling`, // steps of bbolt and raft
	`etcd_debugging_mvcc_(db|index)_compaction_(pause|total|last)`,                     // compactions run in slices
	`etcd_debugging_server_watch_send_loop_`, `etcd_debugging_mvcc_slow_watcher_total`, // watches have no loops of their own
	`etcd_debugging_store_`, `etcd_grpc_proxy_`, `etcd_server_feature_enabled`,
}, "|") + `)`)

// equalCounts must rise by the same amount in both systems.
var equalCounts = []string{
	"etcd_mvcc_put_total", "etcd_mvcc_delete_total", "etcd_debugging_mvcc_events_total", "etcd_debugging_mvcc_total_put_size_in_bytes",
	"etcd_debugging_lease_granted_total", "etcd_debugging_lease_revoked_total", "etcd_debugging_lease_renewed_total",
	"etcd_debugging_lease_ttl_total_sum", "etcd_server_health_success", "etcd_debugging_mvcc_watch_stream_total",
}

var (
	sampleLine = regexp.MustCompile(`(?m)^(\w+)(\{.*\})? (\S+)$`)
	labelName  = regexp.MustCompile(`(\w+)="`)
)

func fetch(endpoint, path string) string {
	response := must(http.Get("http://" + endpoint + path))
	defer response.Body.Close()
	return string(must(io.ReadAll(response.Body)))
}

// scrape returns the sum of the samples with each name and set of labels, such as `name{a,b}`.
func scrape(endpoint string) map[string]float64 {
	sums := map[string]float64{}
	for _, sample := range sampleLine.FindAllStringSubmatch(fetch(endpoint, "/metrics"), -1) {
		var labels []string
		for _, label := range labelName.FindAllStringSubmatch(sample[2], -1) {
			labels = append(labels, label[1])
		}
		if slices.Sort(labels); labels != nil {
			sample[1] += "{" + strings.Join(labels, ",") + "}"
		}
		sums[sample[1]] += must(strconv.ParseFloat(sample[3], 64))
	}
	return sums
}

// exercise uses one member in all common ways, and returns its metrics.
func (t *trip) exercise(access rig.Access) map[string]float64 {
	check(access.AwaitReads(recovery))
	client := t.connect(access)
	watching, stop := context.WithCancel(context.Background())
	defer stop()
	events := client.Watch(watching, "", clientv3.WithPrefix(), clientv3.WithCreatedNotify())
	<-events
	lease := must(client.Grant(soon(), 60)).ID
	must(client.KeepAliveOnce(soon(), lease))
	for _, key := range []string{"c", "a", "b"} {
		must(client.Put(soon(), key, "value"))
		<-events
	}
	must(client.Txn(soon()).Then(clientv3.OpPut("c", "1"), clientv3.OpGet("a")).Commit())
	must(client.Get(soon(), "a"))
	must(client.Revoke(soon(), lease))
	must(client.Compact(soon(), must(client.Delete(soon(), "b")).Header.Revision))
	for _, path := range []string{"/health", "/readyz", "/livez"} {
		fetch(access.Endpoints[0], path)
	}
	time.Sleep(1500 * time.Millisecond) // Histograms are published once a second.
	return scrape(access.Endpoints[0])
}

// metrics compares the leaders' pages under the same load. There is no move.
func metrics(t *trip) {
	t.startBoth()
	check(t.quorate.AwaitReads(recovery))
	theirs := t.exercise(t.etcd.Only(must(t.etcd.Leader())))
	ours := t.exercise(t.quorate.Only(must(t.quorate.Leader())))
	for _, name := range slices.Sorted(maps.Keys(theirs)) {
		if _, found := ours[name]; !found && !leftOut.MatchString(name) {
			t.object("quorate lacks %s", name)
		}
	}
	for _, name := range equalCounts {
		if theirs[name] != ours[name] || ours[name] == 0 {
			t.object("%s is %v in etcd, and %v in quorate", name, theirs[name], ours[name])
		}
	}
}
