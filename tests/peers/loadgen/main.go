// A load generator on etcd's own client: what a service would see, from a program that favours neither server.
//
// Closed loop: N clients, each with one request under way. Open loop (-rate): requests start at their due time, and the
// latency of each counts from then, so that a server that stalls cannot hide the requests that it kept from starting.
// One JSON object on stdout.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"runtime/debug"
	"strings"
	"time"

	"conclave.test/peers/access"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
)

type options struct {
	endpoints   string
	load        string
	connections int
	clients     int
	keys        int
	value       int
	rate        int
	isRandom    bool
	warmup      time.Duration
	duration    time.Duration
	statFile    string
	diskFile    string
	untilEOF    bool
	latencies   bool
	shown       *access.Shown
}

// result is the JSON on stdout. Latencies are in milliseconds.
type result struct {
	Load      string    `json:"load"`
	Clients   int       `json:"clients"`
	Rate      int       `json:"rate,omitempty"`
	Ops       int       `json:"ops"`
	Errors    int       `json:"errors"`
	Seconds   float64   `json:"seconds"`
	OpsPerSec float64   `json:"ops_per_s"`
	P50       float64   `json:"p50_ms"`
	P99       float64   `json:"p99_ms"`
	P999      float64   `json:"p999_ms"`
	Max       float64   `json:"max_ms"`
	CPUMicros float64   `json:"server_cpu_us"`
	OwnMicros float64   `json:"client_cpu_us"`
	Written   float64   `json:"written_per_op,omitempty"`
	Timeline  []request `json:"timeline,omitempty"`

	Latencies []time.Duration `json:"latencies_ns,omitempty"`
}

func main() {
	o := options{shown: access.Flags()}
	flag.StringVar(&o.endpoints, "endpoint", "http://127.0.0.1:2379", "where servers listen, with commas between; connections take turns")
	flag.StringVar(&o.load, "load", "put", strings.Join(names(), ", "))
	flag.IntVar(&o.connections, "connections", 16, "TCP connections; clients share them")
	flag.IntVar(&o.clients, "clients", 64, "requests under way; watchers, for the load watch")
	flag.IntVar(&o.keys, "keys", 10000, "distinct keys")
	flag.IntVar(&o.value, "value", 256, "bytes of a value")
	flag.IntVar(&o.rate, "rate", 0, "requests a second (open loop); 0 is a closed loop")
	flag.BoolVar(&o.isRandom, "random-arrivals", false, "with -rate, requests arrive independently instead of at equal intervals")
	flag.DurationVar(&o.warmup, "warmup", time.Second, "time before the measurement")
	flag.DurationVar(&o.duration, "duration", 5*time.Second, "time of the measurement")
	flag.StringVar(&o.statFile, "stat", "", "the servers' /proc/PID/stat, with commas between: their CPU time during the measurement is reported")
	flag.StringVar(&o.diskFile, "disk", "", "a disk's /sys/dev/block/DEVICE/stat: the bytes that it wrote during the measurement are reported")
	flag.BoolVar(&o.untilEOF, "until-eof", false, "the measurement ends with standard input, if that comes before its time is over; an open loop then also reports its timeline")
	flag.BoolVar(&o.latencies, "latencies", false, "also report the latency of each request, so that samples can be pooled")
	flag.Parse()
	// Its heap is small, so it would be collected dozens of times a second, on cores that the servers need.
	debug.SetGCPercent(400)
	if err := run(o); err != nil {
		fmt.Fprintln(os.Stderr, "loadgen:", err)
		os.Exit(1)
	}
}

func run(o options) error {
	load, ok := loads[o.load]
	if !ok {
		return fmt.Errorf("no load %q; there are %s", o.load, strings.Join(names(), ", "))
	}
	clients, err := dial(o)
	if err != nil {
		return err
	}
	defer func() {
		for _, c := range clients {
			c.Close()
		}
	}()
	ctx := context.Background()
	if load.fill != nil {
		if err := load.fill(ctx, clients, o); err != nil {
			return fmt.Errorf("filling the store: %w", err)
		}
	}
	r, err := load.measure(ctx, clients, o)
	if err != nil {
		return err
	}
	return json.NewEncoder(os.Stdout).Encode(r)
}

func dial(o options) ([]*clientv3.Client, error) {
	clients := make([]*clientv3.Client, 0, o.connections)
	endpoints := strings.Split(o.endpoints, ",")
	for i := range min(o.connections, o.clients) {
		config, err := o.shown.Config(endpoints[i%len(endpoints)])
		if err != nil {
			return nil, err
		}
		config.DialOptions = []grpc.DialOption{grpc.WithBlock()} //nolint:staticcheck // a connection that fails must fail here
		c, err := clientv3.New(config)
		if err != nil {
			return nil, err
		}
		clients = append(clients, c)
	}
	return clients, nil
}
