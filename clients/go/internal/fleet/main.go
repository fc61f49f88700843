// Fleet runs the Go clients of the benchmarks. It prints its counters as JSON once its job has started, and again for
// each line of input. It ends with its input.
package main

import (
	"bufio"
	"encoding/json"
	"flag"
	"log"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	conclave "github.com/conclave-dev/conclave/clients/go"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

var jobs = map[string]func(){
	"applications": runApplications,
	"sessions":     runSessions,
	"write":        runWriter,
	"instances":    followInstances,
	"changes":      followChanges,
	"list":         listOnRequest,
	"calls":        callOnRequest,
}

var (
	job         = flag.String("job", "applications", "applications, sessions, write, instances, changes, list or calls")
	usesPackage = flag.Bool("package", false, "use Conclave's package instead of etcd's client alone")
	size        = flag.Int("size", instancesPerService, "the number of applications (a multiple of 10), sessions, keys, or writes per second")
	ttl         = flag.Duration("ttl", 10*time.Second, "the TTL of each session")
	endpoints   = flag.String("endpoints", "", "the members, with commas between")
	files       conclave.CredentialFiles
)

var (
	mutex    sync.Mutex // guards counters and latencies
	counters = map[string]float64{}
	// latencies are those of the writes since the previous report.
	latencies []time.Duration
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func main() {
	flag.StringVar(&files.CA, "cacert", "", "the authority of the members' certificates")
	flag.StringVar(&files.Certificate, "cert", "", "the applications' certificate")
	flag.StringVar(&files.Key, "key", "", "its key")
	flag.Parse()

	run, isKnown := jobs[*job]
	if !isKnown {
		log.Fatalf("there is no job %q", *job)
	}
	run()
}

func connect(members string) *clientv3.Client {
	config := clientv3.Config{Endpoints: strings.Split(members, ","), Logger: zap.NewNop()}
	check(files.Apply(&config))
	return must(clientv3.New(config))
}

func count(name string) {
	mutex.Lock()
	defer mutex.Unlock()
	counters[name]++
}

// answer reports now, and after it has passed each line of input to prepare, which may be nil.
func answer(prepare func(line string)) {
	report()
	for input := bufio.NewScanner(os.Stdin); input.Scan(); report() {
		if prepare != nil {
			prepare(input.Text())
		}
	}
}

func report() {
	mutex.Lock()
	defer mutex.Unlock()
	counters["cpu_us"] = cpuMicroseconds()
	counters["recent_writes"] = float64(len(latencies))
	delete(counters, "p99_ms")
	if len(latencies) > 0 {
		slices.Sort(latencies)
		counters["p99_ms"] = latencies[len(latencies)*99/100].Seconds() * 1e3
		latencies = nil
	}
	check(json.NewEncoder(os.Stdout).Encode(counters))
}

// cpuMicroseconds adds up the scheduler's counts, because those of the process have steps of 10 ms.
func cpuMicroseconds() (total float64) {
	for _, path := range must(filepath.Glob("/proc/self/task/*/schedstat")) {
		nanoseconds, _, _ := strings.Cut(string(must(os.ReadFile(path))), " ")
		total += must(strconv.ParseFloat(nanoseconds, 64)) / 1e3
	}
	return total
}
