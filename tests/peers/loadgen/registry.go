package main

import (
	"cmp"
	"context"
	"fmt"
	"log"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

// The model of a fleet of o.keys registered instances.
const (
	instancesPerService = 50
	instancesPerLock    = 10
	watchersPerService  = 10
	// One in this many operations hands over a lock. The others replace an instance.
	operationsPerHandover = 5
	// The default of etcd's sessions. With half of it, the renewals of two clusters nearly fill two cores.
	sessionTTLSeconds = 60
	// etcd's client renews a lease after a third of its TTL.
	renewalPeriod = sessionTTLSeconds * time.Second / 3
	// The longest wait for a released lock, or for the last watch event.
	deliveryTimeout = 30 * time.Second
)

// instance is a registered process with a lease of its own.
type instance struct {
	service int
	session *concurrency.Session
}

// contender is a process that holds a lock or waits for it.
type contender struct {
	session  *concurrency.Session
	acquired chan error
}

type heldLock struct {
	name            string
	holder, standby contender
}

type fleet struct {
	clients    []*clientv3.Client
	valueBytes int
	// Both queues have the oldest first. An operation takes one element out while it changes it.
	instances chan instance
	locks     chan heldLock
	// The events that watchers have yet to receive.
	undelivered atomic.Int64
}

// registry keeps instances registered and locks held. An operation replaces an instance or a lock's holder. Renewals
// and watch events are charged to the operations. The load fails if a lease or an event is lost.
func registry(ctx context.Context, clients []*clientv3.Client, o options) (result, error) {
	if o.keys < instancesPerService {
		return result{}, fmt.Errorf("the load needs at least %d keys", instancesPerService)
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	// etcd's client abandons a lease whose first renewal takes a second longer than the dial timeout, whatever its TTL.
	// The lease would then expire after a stall that the others survive.
	for _, client := range clients {
		client.Lease = clientv3.NewLeaseFromLeaseClient(clientv3.RetryLeaseClient(client), client, sessionTTLSeconds*time.Second)
	}

	f := &fleet{
		clients:    clients,
		valueBytes: o.value,
		instances:  make(chan instance, o.keys),
		locks:      make(chan heldLock, o.keys),
	}
	if err := f.start(ctx, o.keys); err != nil {
		return result{}, fmt.Errorf("starting the fleet: %w", err)
	}

	// One failure spoils a long run, so its cause is printed at once.
	var firstFailure sync.Once
	r, err := drive(ctx, o, func(ctx context.Context, i, n int) error {
		turnOver := f.replaceInstance
		if (i+n*o.clients)%operationsPerHandover == 0 {
			turnOver = f.replaceHolder
		}

		err := turnOver(ctx)
		if err != nil {
			firstFailure.Do(func() { log.Printf("the first failure at %v: %v", clients[0].Endpoints(), err) })
		}
		return err
	})
	return r, cmp.Or(err, f.waitForEvents())
}

func servicePrefix(service int) string { return fmt.Sprintf("fleet/services/%04d/", service) }

func (f *fleet) start(ctx context.Context, instances int) error {
	services := instances / instancesPerService
	for n := range services * watchersPerService {
		prefix := servicePrefix(n / watchersPerService)
		responses := f.clients[n%len(f.clients)].Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithCreatedNotify())
		if created := <-responses; created.Err() != nil {
			return created.Err()
		}
		go func() {
			for response := range responses {
				f.undelivered.Add(-int64(len(response.Events)))
			}
		}()
	}

	var group sync.WaitGroup
	failures := make([]error, instances)
	// Bounds the requests in flight, so that a slow server is not overrun.
	slots := make(chan struct{}, len(f.clients))
	ticks := time.Tick(renewalPeriod / time.Duration(instances))
	for n := range instances {
		// Leases that begin together would also be renewed together.
		<-ticks
		slots <- struct{}{}
		group.Go(func() {
			defer func() { <-slots }()
			failures[n] = f.addInstance(ctx, n%services)
			if failures[n] == nil && n%instancesPerLock == 0 {
				failures[n] = f.addLock(ctx, fmt.Sprintf("fleet/locks/%06d", n))
			}
		})
	}
	group.Wait()
	return cmp.Or(failures...)
}

func (f *fleet) newSession() (*concurrency.Session, error) {
	return concurrency.NewSession(f.clients[rand.IntN(len(f.clients))], concurrency.WithTTL(sessionTTLSeconds))
}

func (f *fleet) addInstance(ctx context.Context, service int) error {
	session, err := f.newSession()
	if err != nil {
		return err
	}
	f.undelivered.Add(watchersPerService)
	name := fmt.Sprintf("%s%x", servicePrefix(service), session.Lease())
	_, err = session.Client().Put(ctx, name, string(value(f.valueBytes)), clientv3.WithLease(session.Lease()))
	f.instances <- instance{service, session}
	return err
}

func (f *fleet) replaceInstance(ctx context.Context) error {
	oldest, err := receive(f.instances, "instance to replace")
	if err != nil {
		return err
	}
	f.undelivered.Add(watchersPerService)
	return cmp.Or(oldest.session.Close(), f.addInstance(ctx, oldest.service))
}

func (f *fleet) contend(ctx context.Context, name string) (contender, error) {
	session, err := f.newSession()
	if err != nil {
		return contender{}, err
	}
	acquired := make(chan error, 1)
	go func() { acquired <- concurrency.NewMutex(session, name).Lock(ctx) }()
	return contender{session, acquired}, nil
}

func (f *fleet) addLock(ctx context.Context, name string) error {
	first, err := f.contend(ctx, name)
	if err != nil {
		return err
	}
	return f.promote(ctx, name, first)
}

func (f *fleet) replaceHolder(ctx context.Context) error {
	oldest, err := receive(f.locks, "lock to hand over")
	if err != nil {
		return err
	}
	return cmp.Or(oldest.holder.session.Close(), f.promote(ctx, oldest.name, oldest.standby))
}

// promote waits until next holds the lock, and queues a new standby behind it.
func (f *fleet) promote(ctx context.Context, name string, next contender) error {
	if err := cmp.Or(receive(next.acquired, "holder of "+name)); err != nil {
		return err
	}
	standby, err := f.contend(ctx, name)
	if err == nil {
		f.locks <- heldLock{name, next, standby}
	}
	return err
}

// waitForEvents also detects an expired instance, because its deletion is a surplus event.
func (f *fleet) waitForEvents() error {
	deadline := time.Now().Add(deliveryTimeout)
	for f.undelivered.Load() != 0 {
		if time.Now().After(deadline) {
			surplus := -f.undelivered.Load()
			return fmt.Errorf("the number of watch events is off by %+d; lost leases: %d", surplus, f.lostLeases())
		}
		time.Sleep(10 * time.Millisecond)
	}
	return nil
}

// lostLeases counts the registered instances whose renewals have ended. It empties their queue.
func (f *fleet) lostLeases() (count int) {
	for range len(f.instances) {
		registered := <-f.instances
		select {
		case <-registered.session.Done():
			count++
		default:
		}
	}
	return count
}

func receive[T any](from <-chan T, description string) (received T, err error) {
	select {
	case received = <-from:
	case <-time.After(deliveryTimeout):
		err = fmt.Errorf("no %s after %v", description, deliveryTimeout)
	}
	return received, err
}
