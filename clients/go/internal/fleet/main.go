// Fleet runs the applications of the fleet benchmark. Each has its own client, registers an instance, watches its
// service, and may hold a lock.
//
// It prints "ok" once all have started. For each number on its input, it then changes that many registrations, and
// prints "ok" once all watchers have seen them. It fails if a lock or a registration is lost, and ends with its input.
package main

import (
	"bufio"
	"context"
	"flag"
	"fmt"
	"log"
	"os"
	"runtime/debug"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	conclave "github.com/conclave-dev/conclave/clients/go"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"
)

const (
	instancesPerService = 10
	concurrentStarts    = 16
	changeInterval      = 10 * time.Millisecond
	stepTimeout         = 2 * time.Minute
)

var (
	usesPackage = flag.Bool("package", false, "use Conclave's package instead of etcd's concurrency package")
	size        = flag.Int("size", instancesPerService, "the number of applications, a multiple of 10")
	holdsLocks  = flag.Bool("locks", true, "let each application hold a lock")
	ttl         = flag.Duration("ttl", 10*time.Second, "the TTL of each session")
	endpoints   = flag.String("endpoints", "", "the members, which the applications take in turn")
	files       conclave.CredentialFiles
	// undelivered counts the changes that watchers have yet to see.
	undelivered atomic.Int64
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
	// Each collection scans the stacks of all applications.
	debug.SetGCPercent(400)

	changes := make([]func(), *size)
	step("start", func() { startAll(changes) })
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		step("change", func() { changeSome(changes, must(strconv.Atoi(input.Text()))) })
	}
}

func step(name string, work func()) {
	defer time.AfterFunc(stepTimeout, func() { log.Fatalf("the fleet did not %s in %v", name, stepTimeout) }).Stop()
	work()
	fmt.Println("ok")
}

// startAll starts the applications, and stores for each on etcd's client the function that changes its registration.
func startAll(changes []func()) {
	var started sync.WaitGroup
	slots := make(chan struct{}, concurrentStarts)
	// Sessions that began together would also be renewed together, which is cheaper.
	ticks := time.Tick(*ttl * 2 / 3 / time.Duration(*size))
	for number := range changes {
		<-ticks
		slots <- struct{}{}
		started.Go(func() {
			defer func() { <-slots }()
			service := fmt.Sprint("service-", number/instancesPerService)
			address := fmt.Sprintf("app-%d.test:80", number)
			if *usesPackage {
				startOnPackage(context.Background(), connect(number), service, address)
			} else {
				changes[number] = startOnEtcdClient(context.Background(), connect(number), service, address)
			}
		})
	}
	started.Wait()
}

func changeSome(changes []func(), count int) {
	if count > 0 && *usesPackage {
		log.Fatal("only the applications on etcd's client change their registrations")
	}

	undelivered.Add(int64(count * instancesPerService))
	ticks := time.Tick(changeInterval)
	for number := range count {
		<-ticks
		// Successive changes concern different services.
		go changes[number*(instancesPerService+1)%len(changes)]()
	}
	for undelivered.Load() != 0 {
		<-ticks
	}
}

func connect(number int) *clientv3.Client {
	members := strings.Split(*endpoints, ",")
	config := clientv3.Config{Endpoints: []string{members[number%len(members)]}, Logger: zap.NewNop()}
	check(files.Apply(&config))
	return must(clientv3.New(config))
}

func startOnPackage(ctx context.Context, client *clientv3.Client, service, address string) {
	options := conclave.Options{TTL: *ttl}
	must(conclave.NewRegistration(ctx, client, service, conclave.Instance{Address: address}, options))
	if *holdsLocks {
		session := must(conclave.NewSession(ctx, client, options))
		lock := must(session.Lock(ctx, "locks/"+address))
		context.AfterFunc(lock.Context(), func() { log.Fatalln(address, "lost its lock") })
	}

	go func() {
		known := 0
		for instances, err := range conclave.WatchInstances(ctx, client, service) {
			check(err)
			if len(instances) < known {
				log.Fatalln(service, "lost an instance")
			}
			known = len(instances)
		}
	}()
}

func startOnEtcdClient(ctx context.Context, client *clientv3.Client, service, address string) (change func()) {
	session := must(concurrency.NewSession(client, concurrency.WithTTL(int(ttl.Seconds()))))
	context.AfterFunc(session.Ctx(), func() { log.Fatalln(address, "lost its lease") })
	register := func() {
		must(client.Put(ctx, service+"/"+address, fmt.Sprintf(`{"Op":0,"Addr":%q}`, address), clientv3.WithLease(session.Lease())))
	}
	register()
	if *holdsLocks {
		check(concurrency.NewMutex(session, "locks/"+address).Lock(ctx))
	}

	responses := client.Watch(ctx, service+"/", clientv3.WithPrefix())
	go func() {
		for response := range responses {
			for _, event := range response.Events {
				if event.Type == clientv3.EventTypeDelete {
					log.Fatalln(service, "lost an instance")
				}
				if event.Kv.Version > 1 {
					undelivered.Add(-1)
				}
			}
		}
		log.Fatalln(address, "lost its watch")
	}()
	return register
}
