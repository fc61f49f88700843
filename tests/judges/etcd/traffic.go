package main

import (
	"context"
	"log"
	"math/rand/v2"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/tests/v3/robustness/identity"
	"go.etcd.io/etcd/tests/v3/robustness/traffic"
	"go.uber.org/zap"
	"golang.org/x/time/rate"

	"conclave.test/judges/members"
)

// generators holds etcd's kinds of traffic.
var generators = map[string]traffic.Traffic{
	"etcd":       traffic.EtcdPutDeleteLease,
	"kubernetes": traffic.Kubernetes,
	"churn":      traffic.KubernetesCreateDelete,
}

// loops are the goroutines that send traffic.
type loops struct {
	sync.WaitGroup
	finish chan struct{}
}

// repeat calls step, with short pauses, until the traffic ends.
func (l *loops) repeat(step func()) {
	l.Go(func() {
		for {
			select {
			case <-l.finish:
				return
			case <-time.After(150 * time.Millisecond):
				step()
			}
		}
	})
}

// underTraffic runs the steps while clients read, write, watch and compact.
func (t *trial) underTraffic(steps func()) {
	ctx, cancel := context.WithCancel(context.Background())
	running := &loops{finish: make(chan struct{})}
	defer func() {
		close(running.finish)
		time.AfterFunc(time.Second, cancel)
		running.Wait()
	}()

	t.startRequestsAndWatches(ctx, running)
	t.startCompactions(ctx, running)
	for _, m := range t.cluster.Members {
		running.repeat(func() { t.visit(ctx, m) })
		running.repeat(func() { t.readLocally(ctx, m) })
	}
	steps()
}

func (t *trial) startRequestsAndWatches(ctx context.Context, running *loops) {
	generator, endpoints := generators[t.Traffic], t.cluster.Endpoints()
	limiter, keys, objects := rate.NewLimiter(300, 50), traffic.NewKeyStore(10, "key"), traffic.NewKubernetesStorage()

	profile := traffic.KeyValueHigh
	// Every client may delete at once. Otherwise the clients of a dead member hold all the slots, and keys pile up.
	deleters := traffic.NewConcurrencyLimiter(profile.MemberClientCount + profile.ClusterClientCount)
	check(traffic.SimulateKeyValueTraffic(ctx, &running.WaitGroup, &profile, endpoints, t.clients, generator, traffic.RunTrafficLoopParam{
		QPSLimiter:                         limiter,
		IDs:                                t.clients.IdentityProvider(),
		LeaseIDStorage:                     identity.NewLeaseIDStorage(),
		NonUniqueRequestConcurrencyLimiter: deleters,
		KeyStore:                           keys,
		Storage:                            objects,
		Finish:                             running.finish,
	}))

	watches := traffic.Watch{MemberClientCount: 3, ClusterClientCount: 1, RevisionOffsetRange: traffic.Range{Min: -50, Max: 20}}
	check(traffic.SimulateWatchTraffic(ctx, &running.WaitGroup, &watches, endpoints, t.clients, generator, traffic.RunWatchLoopParam{
		Config: watches, QPSLimiter: limiter, KeyStore: keys, Storage: objects, Finish: running.finish, Logger: zap.NewNop(),
	}))
}

func (t *trial) startCompactions(ctx context.Context, running *loops) {
	compactor := must(t.clients.NewClient(t.cluster.Endpoints()))
	period := []time.Duration{100, 300, 1500}[rand.N(3)] * time.Millisecond
	log.Println("compaction period", period)

	running.repeat(func() {
		// The imported loop panics if Status reports a lower revision than before, as a member may while it catches up.
		err := try(func() {
			generators[t.Traffic].RunCompactLoop(ctx, compactor, traffic.RunCompactLoopParam{Period: period, Finish: running.finish})
		})
		if err != nil {
			log.Println("restarting the compaction loop:", err)
			t.count("restarts of the compaction loop", 1)
		}
	})
}

// visit watches all keys, reads and asks for progress, for a short time.
// Its new connection reaches a restarted member sooner than the clients that back off.
func (t *trial) visit(ctx context.Context, m *members.Member) {
	visitor := must(t.clients.NewClient([]string{m.Endpoint}))
	defer visitor.Close()
	ctx, cancel := context.WithTimeout(ctx, 1500*time.Millisecond)
	defer cancel()

	var watcher sync.WaitGroup
	defer watcher.Wait()
	watcher.Go(func() {
		const prefix, progress, previousValues = true, true, true
		for response := range visitor.Watch(ctx, "", t.watched.revision()+1, prefix, progress, previousValues) {
			for _, event := range response.Events {
				t.watched.raise(event.Kv.ModRevision)
			}
		}
	})

	for ctx.Err() == nil {
		var revision int64
		if rand.N(2) == 0 {
			revision = max(0, t.watched.revision()-rand.Int64N(40))
		}
		// The client records each response and error for the validators.
		visitor.RequestProgress(ctx)
		visitor.Range(ctx, "!", "~", revision, 0, false)
		time.Sleep(rand.N(400 * time.Millisecond))
	}
}

// localReads holds the responses to reads with the serializable flag, which etcd's traffic never sets.
type localReads struct {
	sync.Mutex
	responses []*clientv3.GetResponse
}

func (t *trial) readLocally(ctx context.Context, m *members.Member) {
	ctx, cancel := context.WithTimeout(ctx, traffic.RequestTimeout)
	defer cancel()

	if response, err := m.Client.Get(ctx, "", clientv3.WithPrefix(), clientv3.WithSerializable()); err == nil {
		t.localReads.Lock()
		defer t.localReads.Unlock()
		t.localReads.responses = append(t.localReads.responses, response)
	}
}

// A watermark is the revision up to which the history has every event.
type watermark struct {
	mutex   sync.Mutex
	highest int64
}

func (w *watermark) raise(revision int64) {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	w.highest = max(w.highest, revision)
}

func (w *watermark) revision() int64 {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	return w.highest
}
