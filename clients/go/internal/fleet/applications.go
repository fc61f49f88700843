package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"runtime/debug"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	conclave "github.com/conclave-dev/conclave/clients/go"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

const (
	instancesPerService = 10
	concurrentStarts    = 16
	changeInterval      = 10 * time.Millisecond
	stepTimeout         = 2 * time.Minute
)

var (
	holdsLocks = flag.Bool("locks", true, "let each application hold a lock")
	// undelivered counts the changes that watchers have yet to see.
	undelivered atomic.Int64
)

// runApplications starts applications that each have a client, register an instance, watch its service, and may hold
// a lock. For each number on the input, it changes that many registrations, and waits until all watchers have seen
// them. It fails if a lock or a registration is lost.
func runApplications() {
	// Each collection scans the stacks of all applications.
	debug.SetGCPercent(400)

	changes := make([]func(), *size)
	step("start", func() { startAll(changes) })
	answer(func(line string) {
		step("change", func() { changeSome(changes, must(strconv.Atoi(line))) })
	})
}

func step(name string, work func()) {
	defer time.AfterFunc(stepTimeout, func() { log.Fatalf("the fleet did not %s in %v", name, stepTimeout) }).Stop()
	work()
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
				startOnPackage(context.Background(), connectToOne(number), service, address)
			} else {
				changes[number] = startOnEtcdClient(context.Background(), connectToOne(number), service, address)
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

func connectToOne(number int) *clientv3.Client {
	members := strings.Split(*endpoints, ",")
	return connect(members[number%len(members)])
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
