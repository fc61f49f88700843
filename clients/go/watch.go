package conclave

import (
	"bytes"
	"cmp"
	"context"
	"iter"
	"maps"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/namespace"
	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/metadata"
)

const restartPause = 500 * time.Millisecond

// Leadership describes an election's leader. It is the zero value while there is none.
type Leadership struct {
	Value string
	Token int64
}

// Leader returns the value of an election's leader, and whether there is a leader.
func Leader(ctx context.Context, client *clientv3.Client, name string) (string, bool, error) {
	found, err := get(ctx, kvOf(client), name+"/", clientv3.WithFirstCreate()...)
	if err != nil || len(found.Kvs) == 0 || !isCandidate(name, found.Kvs[0]) {
		return "", false, err
	}
	return string(found.Kvs[0].Value), true, nil
}

// WatchLeader yields an election's current leader and then each change, across outages.
// Its last item is an error: the cause of ctx, or one that a retry cannot clear.
func WatchLeader(ctx context.Context, client *clientv3.Client, name string) iter.Seq2[Leadership, error] {
	return watch(ctx, children(client, name), func(keys snapshot) Leadership {
		entries := keys.oldestFirst()
		if len(entries) == 0 || !isCandidate(name, entries[0]) {
			return Leadership{}
		}
		return Leadership{string(entries[0].Value), entries[0].CreateRevision}
	}, identity)
}

// isCandidate tells a lock key, which is named after its lease, from other keys such as service records.
func isCandidate(election string, kv *mvccpb.KeyValue) bool {
	// In the key of a nested election, the lease comes in a later segment.
	segments := strings.Split(strings.TrimPrefix(string(kv.Key), election+"/"), "/")
	// Node's etcd3 writes the lease in decimal.
	spellings := []string{strconv.FormatInt(kv.Lease, 16), strconv.FormatUint(uint64(kv.Lease), 16), strconv.FormatInt(kv.Lease, 10)}
	namesLease := func(segment string) bool { return slices.Contains(spellings, strings.TrimLeft(segment, "0")) }
	return kv.Lease != 0 && slices.ContainsFunc(segments, namesLease)
}

func identity[T any](value T) T { return value }

// snapshot is the content of a range at one revision.
type snapshot map[string]*mvccpb.KeyValue

func newSnapshot(listed []*mvccpb.KeyValue) snapshot {
	keys := make(snapshot, len(listed))
	for _, kv := range listed {
		keys[string(kv.Key)] = kv
	}
	return keys
}

func (s snapshot) oldestFirst() []*mvccpb.KeyValue {
	return slices.SortedFunc(maps.Values(s), compareAge)
}

// transferTime estimates how long one event can occupy the link, from the time that it took to list s.
func (s snapshot) transferTime(listing time.Duration) time.Duration {
	size := 1
	largest := 0
	for _, kv := range s {
		size += len(kv.Value)
		largest = max(largest, len(kv.Value))
	}
	// A listing that was slower than the slowest link has probably waited for a member.
	perByte := min(listing/time.Duration(size), uploadTimePerByte)
	return perByte * time.Duration(largest)
}

func compareAge(a, b *mvccpb.KeyValue) int {
	if a.CreateRevision != b.CreateRevision {
		return cmp.Compare(a.CreateRevision, b.CreateRevision)
	}
	return bytes.Compare(a.Key, b.Key)
}

// visitor receives a state of a range and the events that led to it, which are nil after a new listing.
type visitor func(keys snapshot, events []*clientv3.Event) bool

// keyRange is one key if end is empty.
type keyRange struct {
	client     *clientv3.Client
	kv         clientv3.KV
	first, end string
	// Watches go through the router, in the namespace prefix.
	router *router
	prefix string
	// If the application has wrapped its client, router is nil, and watches use the client's own connection.
	watcher clientv3.Watcher
	conn    *grpc.ClientConn // nil for a client from NewCtxClient
}

func newKeyRange(client *clientv3.Client, prefix, first, end string) keyRange {
	r := keyRange{client: client, kv: newKeyspace(client, prefix).kv, first: first, end: end, prefix: prefix}
	if prefix != "" || hasPlainKV(client) && reflect.TypeOf(client.Watcher) == reflect.TypeOf(clientv3.NewWatcher(client)) {
		r.router = routerOf(client)
	} else {
		r.watcher = client.Watcher
		r.conn = client.ActiveConnection()
	}
	return r
}

func children(client *clientv3.Client, name string) keyRange {
	return newKeyRange(client, "", name+"/", name+"0")
}

// follow calls visit with each state of the range. It returns nil when visit returns false.
func (r keyRange) follow(ctx context.Context, visit visitor) error {
	ctx = clientv3.WithRequireLeader(ctx)
	for {
		began := time.Now()
		// If a watch fails for a lasting cause, the next listing reports it.
		listed, revision, err := r.list(ctx)
		if err != nil && !awaitNewPassword(ctx, r.client, err) && !r.isTokenFileRefused(err) {
			return err
		}
		keys := newSnapshot(listed)
		if err == nil && !r.followListing(ctx, keys, revision, keys.transferTime(time.Since(began)), visit) {
			return nil
		}
		if !pause(ctx, restartPause) {
			return context.Cause(ctx)
		}
	}
}

// isTokenFileRefused is needed for a wrapped client. The router retries such a refusal by itself.
func (r keyRange) isTokenFileRefused(err error) bool {
	return r.conn != nil && routerOf(r.client).login.isFileRefused(err)
}

// followListing visits keys and then their changes, until the watch ends. It returns false if visit does.
func (r keyRange) followListing(caller context.Context, keys snapshot, revision int64, transferTime time.Duration, visit visitor) bool {
	ctx, cancel := context.WithCancel(caller)
	defer cancel()
	watcher, err := r.openWatcher(ctx, cancel)
	if err != nil {
		return true
	}

	if !visit(keys, nil) {
		return false
	}
	cancelIfSilent := func(ctx context.Context) {
		// The response to a ping waits behind a large event.
		awaitSilence(ctx, watcher, probeTimeout+transferTime)
		cancel()
	}
	abandonStream := func() {}
	if r.router != nil {
		defer context.AfterFunc(r.router.balancer.found, func() { cancelIfSilent(ctx) })()
	} else if r.conn != nil {
		ctx, abandonStream = r.onSharedStream(ctx)
		go cancelIfSilent(ctx)
	}

	for response := range watcher.Watch(ctx, r.first, clientv3.WithRange(r.end), clientv3.WithRev(revision+1)) {
		for _, event := range response.Events {
			if event.Type == clientv3.EventTypeDelete {
				delete(keys, string(event.Kv.Key))
			} else {
				keys[string(event.Kv.Key)] = event.Kv
			}
		}
		if len(response.Events) > 0 && !visit(keys, response.Events) {
			return false
		}
	}
	if caller.Err() == nil {
		abandonStream()
	}
	return true
}

// onSharedStream returns the context for a watch of a wrapped client, and a function that gives later ones a new stream.
// etcd's client puts all watches with the same headers on one stream, and keeps that open while any of them remains.
// A restarted watch would thus return to its silent member.
func (r keyRange) onSharedStream(ctx context.Context) (context.Context, func()) {
	current := &routerOf(r.client).wrappedStream
	number := current.Load()
	ctx = metadata.AppendToOutgoingContext(ctx, "conclave-watch-stream", strconv.FormatInt(number, 10))
	return ctx, func() { current.CompareAndSwap(number, number+1) }
}

// awaitSilence returns when ctx ends or the watcher's member stops responding. Behind a balancer, only the watcher's
// own stream is sure to reach that member. The ping is an empty range, which it refuses before it checks any permission.
func awaitSilence(ctx context.Context, watcher clientv3.Watcher, timeout time.Duration) {
	for wait := urgentCopyDelay; pause(ctx, wait); wait = probeInterval {
		pinging, cancel := context.WithTimeout(ctx, timeout)
		<-watcher.Watch(pinging, "b", clientv3.WithRange("a"), clientv3.WithRev(-1), clientv3.WithCreatedNotify())
		isSilent := pinging.Err() != nil
		cancel()
		if isSilent {
			return
		}
	}
}

// openWatcher returns a watcher that lasts as long as ctx, and calls cancel if its connection fails.
// During an outage, the cluster may be restored to a lower revision. etcd's client would resume the watch at the old
// one, and miss all changes below it.
func (r keyRange) openWatcher(ctx context.Context, cancel func()) (clientv3.Watcher, error) {
	if r.router == nil {
		if r.conn != nil {
			go func() {
				r.conn.WaitForStateChange(ctx, connectivity.Ready)
				cancel()
			}()
		}
		return r.watcher, nil
	}

	conn, err := r.router.connect(ctx)
	if err != nil {
		return nil, err
	}
	watcher := clientv3.NewWatchFromWatchClient(etcdserverpb.NewWatchClient(conn), r.client)
	conn.watches.Add(1)
	conn.surveyIfDue(routineSurveyAge)
	stop := context.AfterFunc(conn.inUse, cancel)
	context.AfterFunc(ctx, func() {
		stop()
		_ = watcher.Close()
		conn.watches.Add(-1)
		conn.release()
	})
	return namespace.NewWatcher(watcher, r.prefix), nil
}

// watch yields each new result of view. The reader gets a clone, so that its edits cannot hide the next change.
func watch[T any](ctx context.Context, keys keyRange, view func(snapshot) T, clone func(T) T) iter.Seq2[T, error] {
	return func(yield func(T, error) bool) {
		var last *T
		err := keys.follow(ctx, func(current snapshot, _ []*clientv3.Event) bool {
			value := view(current)
			if reflect.DeepEqual(&value, last) {
				return true
			}
			last = &value
			return yield(clone(value), nil)
		})
		if err != nil {
			var none T
			yield(none, err)
		}
	}
}
