package main

import (
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/go-zookeeper/zk"
)

const warmUp = 300 * time.Millisecond

// sample is one measurement, in the format that the benchmark reads.
type sample struct {
	OpsPerS     float64 `json:"ops_per_s"`
	ServerCPUUs float64 `json:"server_cpu_us"`
	ClientCPUUs float64 `json:"client_cpu_us"`
	P50Ms       float64 `json:"p50_ms"`
	P99Ms       float64 `json:"p99_ms"`
	MaxMs       float64 `json:"max_ms"`
	Errors      int     `json:"errors"`

	Latencies []time.Duration `json:"latencies_ns"`
}

// load runs one workload and prints a sample. Any failed request or lost session is fatal.
func load(servers, arguments []string) {
	flags := flag.NewFlagSet("load", flag.ExitOnError)
	name := flags.String("workload", "set", "name of the workload")
	sessions := flags.Int("sessions", 1, "number of sessions")
	workers := flags.Int("workers", 1, "number of concurrent operations")
	nodes := flags.Int("nodes", 0, "number of nodes to prepare")
	duration := flags.Duration("duration", time.Second, "length of the measurement")
	pids := flags.String("pids", "", "server processes, separated by spaces")
	must(flags.Parse(arguments))
	prepare, known := workloads[*name]
	if !known {
		log.Fatal("unknown workload ", *name)
	}

	conns := make([]*zk.Conn, *sessions)
	inParallel(len(conns), func(i int) { conns[i] = connect(servers, min(1<<20, (64<<20)/len(conns))) })
	operation := prepare(conns, *nodes)
	run := func(duration time.Duration) []time.Duration { return repeat(operation, conns, *workers, duration) }
	run(warmUp)
	fmt.Fprintln(os.Stderr, "measuring")
	start, serverCPU, clientCPU := time.Now(), cpuMicroseconds(*pids), cpuMicroseconds("self")
	latencies := run(*duration)
	count := float64(len(latencies))
	result := sample{
		OpsPerS:     count / time.Since(start).Seconds(),
		ServerCPUUs: (cpuMicroseconds(*pids) - serverCPU) / count,
		ClientCPUUs: (cpuMicroseconds("self") - clientCPU) / count,
		Latencies:   latencies,
	}
	slices.Sort(latencies)
	quantile := func(part float64) float64 { return latencies[int(part*(count-1))].Seconds() * 1000 }
	result.P50Ms, result.P99Ms, result.MaxMs = quantile(0.5), quantile(0.99), quantile(1)
	inParallel(len(conns), func(i int) { conns[i].Close() })
	must(json.NewEncoder(os.Stdout).Encode(result))
}

// repeat runs the operation at least once on each worker, and returns all latencies.
func repeat(operation operation, conns []*zk.Conn, workers int, duration time.Duration) []time.Duration {
	latencies, end := make([][]time.Duration, workers), time.Now().Add(duration)
	var group sync.WaitGroup
	for worker := range workers {
		group.Go(func() {
			for len(latencies[worker]) == 0 || time.Now().Before(end) {
				start := time.Now()
				must(operation(conns[worker%len(conns)], &start))
				latencies[worker] = append(latencies[worker], time.Since(start))
			}
		})
	}
	group.Wait()
	return slices.Concat(latencies...)
}

func inParallel(count int, task func(int)) {
	const width = 32
	var group sync.WaitGroup
	for first := range width {
		group.Go(func() {
			for i := first; i < count; i += width {
				task(i)
			}
		})
	}
	group.Wait()
}

func cpuMicroseconds(pids string) (total float64) {
	const microsecondsPerTick = 10_000
	for pid := range strings.FieldsSeq(pids) {
		stat := string(value(os.ReadFile("/proc/" + pid + "/stat")))
		// User and system time are the 12th and 13th fields after the name.
		for _, ticks := range strings.Fields(stat[strings.LastIndex(stat, ")")+1:])[11:13] {
			total += value(strconv.ParseFloat(ticks, 64)) * microsecondsPerTick
		}
	}
	return total
}
