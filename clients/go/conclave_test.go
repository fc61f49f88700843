package conclave

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"iter"
	"net"
	"os"
	"reflect"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.etcd.io/etcd/client/v3/namespace"
	"go.etcd.io/etcd/client/v3/naming/endpoints"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// eventually repeats an attempt until it succeeds. Each call of etcd's client goes to the next
// member, which may lag or be between leaders, and that client does not retry writes.
func eventually[T any](t *testing.T, attempt func(context.Context) (T, error)) T {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	for {
		result, err := attempt(ctx)
		if err == nil {
			return result
		}
		if !pause(ctx, retryPause) {
			t.Fatal(err)
		}
	}
}

// deleteKey deletes the key created at revision, so that a retry cannot delete its successor.
func deleteKey(t *testing.T, client *clientv3.Client, key string, revision int64) {
	t.Helper()
	eventually(t, func(ctx context.Context) (*clientv3.TxnResponse, error) {
		return client.Txn(ctx).If(clientv3.Compare(clientv3.CreateRevision(key), "=", revision)).Then(clientv3.OpDelete(key)).Commit()
	})
}

func connect(t *testing.T) (*clientv3.Client, *Session) {
	urls := os.Getenv("CONCLAVE_ENDPOINTS")
	if urls == "" {
		t.Fatal("set CONCLAVE_ENDPOINTS to a test cluster")
	}
	client := eventually(t, func(context.Context) (*clientv3.Client, error) {
		return clientv3.New(clientv3.Config{Endpoints: strings.Split(urls, ","), Username: "root", Password: "secret"})
	})
	session := must(NewSession(t.Context(), client, Options{TTL: time.Minute}))
	t.Cleanup(func() {
		// Close gives up after a few seconds, and leaves the session to expire.
		if err := session.Close(); err != nil && !errors.Is(err, context.DeadlineExceeded) {
			t.Error(err)
		}
		must(0, client.Close())
	})
	return client, session
}

func expectNext[T any](t *testing.T, next func() (T, error, bool), expected T) {
	t.Helper()
	if found, err, _ := next(); err != nil || !reflect.DeepEqual(found, expected) {
		t.Fatalf("expected %v, got %v, %v", expected, found, err)
	}
}

func TestANestedCandidateLeadsItsParent(t *testing.T) {
	client, session := connect(t)
	ctx := withinAMinute(t)
	must(session.Campaign(ctx, t.Name()+"/a", "one"))
	if value, _, err := Leader(ctx, client, t.Name()); value != "one" {
		t.Fatal(value, err)
	}
}

func TestWatchFollowsTheLeader(t *testing.T) {
	client, session := connect(t)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	next, stop := iter.Pull2(WatchLeader(ctx, client, t.Name()))
	defer stop()
	expectNext(t, next, Leadership{})

	lock := must(session.Campaign(ctx, t.Name(), "one"))
	expectNext(t, next, Leadership{"one", lock.Token})
	if value, _, err := Leader(ctx, client, t.Name()); value != "one" {
		t.Fatal(value, err)
	}
	must(0, lock.Unlock(ctx))
	expectNext(t, next, Leadership{})
	if must(commit(ctx, client, []clientv3.Cmp{lock.Fence()})) {
		t.Fatal("the former leader is not fenced off")
	}

	cancel()
	if _, err, _ := next(); !errors.Is(err, context.Canceled) {
		t.Fatal(err)
	}
}

// futureWatcher waits for a revision that the cluster has not reached, as a resumed watch does after a restore.
type futureWatcher struct{ clientv3.Watcher }

func (w futureWatcher) Watch(ctx context.Context, key string, options ...clientv3.OpOption) clientv3.WatchChan {
	return w.Watcher.Watch(ctx, key, append(options, clientv3.WithRev(1<<40))...)
}

func TestAWrappedWatchListsAgainAfterLosingAllMembers(t *testing.T) {
	client, session := connect(t)
	lost := eventually(t, func(context.Context) (*clientv3.Client, error) {
		return clientv3.New(clientv3.Config{Endpoints: client.Endpoints(), Username: "root", Password: "secret"})
	})
	client.Watcher = futureWatcher{client.Watcher}
	keys := children(client, t.Name())
	keys.conn = lost.ActiveConnection()

	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	next, stop := iter.Pull2(watch(ctx, keys, func(found snapshot) bool { return len(found) > 0 }, identity))
	defer stop()
	expectNext(t, next, false)

	must(session.Campaign(ctx, t.Name(), "one"))
	must(0, lost.Close())
	expectNext(t, next, true)
}

func TestWatchReportsAChangeThatItsReaderAlsoMade(t *testing.T) {
	client, _ := connect(t)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	store := func(instance Instance) {
		must(commit(ctx, client, nil, clientv3.OpPut("edited/a:1", must(instance.encode()))))
	}
	store(Instance{Address: "a:1", Labels: map[string]string{"v": "1"}})
	next, stop := iter.Pull2(WatchInstances(ctx, client, "edited"))
	defer stop()

	found, err, _ := next()
	must(0, err)
	found[0].Labels["v"] = "2"
	store(found[0])
	expectNext(t, next, found)
}

func TestASlowCallGetsMoreTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), 15*time.Second)
		defer cancel()
		_, err := retryWithLimit(ctx, attemptTimeout, func(attempt context.Context) (any, error) {
			pause(attempt, 5*time.Second)
			return nil, attempt.Err()
		})
		if err != nil {
			t.Fatal(err)
		}
	})
}

func TestASessionResumesWhileItsClientWaitsToReconnect(t *testing.T) {
	admin, _ := connect(t)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()

	var isDown atomic.Bool
	beforeOutage, closeConnections := context.WithCancel(ctx)
	defer closeConnections()
	dial := func(ctx context.Context, address string) (net.Conn, error) {
		closesInOutage := beforeOutage.Err() == nil
		if isDown.Load() {
			return nil, net.ErrClosed
		}
		conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
		if err == nil && closesInOutage {
			context.AfterFunc(beforeOutage, func() { _ = conn.Close() })
		}
		return conn, err
	}
	longBackoff := grpc.ConnectParams{Backoff: backoff.Config{BaseDelay: time.Hour, MaxDelay: time.Hour}}
	options := []grpc.DialOption{grpc.WithContextDialer(dial), grpc.WithConnectParams(longBackoff)}
	// With a password, etcd's client would log in on its own connection before each stream.
	login := eventually(t, func(ctx context.Context) (*clientv3.AuthenticateResponse, error) {
		return admin.Authenticate(ctx, "root", "secret")
	})
	client := must(clientv3.New(clientv3.Config{Endpoints: admin.Endpoints(), Token: login.Token, DialOptions: options}))
	defer client.Close()
	session := must(NewSession(ctx, client, Options{TTL: time.Minute}))

	isDown.Store(true)
	closeConnections()
	for client.ActiveConnection().GetState() != connectivity.TransientFailure {
		if !pause(ctx, retryPause) {
			t.Fatal("the client did not notice the outage")
		}
	}
	isDown.Store(false)
	must(session.Lock(ctx, t.Name()))
}

func TestAWrappedClientNeedsItsNamespace(t *testing.T) {
	ctx := t.Context()
	plain, _ := connect(t)
	wrapped, _ := connect(t)
	wrapped.KV = namespace.NewKV(wrapped.KV, "shop/")
	traced, _ := connect(t)
	traced.KV = struct{ clientv3.KV }{traced.KV}
	rival := must(concurrency.NewSession(wrapped))
	defer rival.Close()
	eventually(t, func(ctx context.Context) (any, error) { return nil, concurrency.NewMutex(rival, "held").TryLock(ctx) })

	for n, c := range []struct {
		client          *clientv3.Client
		namespace, name string
		expected        error
	}{
		{wrapped, "", "held", ErrNamespace},
		{wrapped, "other/", "held", ErrNamespace},
		{wrapped, "shop/", "held", ErrHeld},
		{plain, "shop/", "held", ErrHeld},
		{wrapped, "shop/", "free", nil},
		{plain, "shop/", "free", nil},
		{traced, "shop/", "free", nil},
		{traced, "", "held", nil},
	} {
		session := must(NewSession(ctx, c.client, Options{TTL: time.Minute, Namespace: c.namespace}))
		lock, err := session.TryLock(ctx, c.name)
		if err != c.expected {
			t.Errorf("case %d: %v", n, err)
		}
		if err == nil && (lock.Write(ctx) != nil || !must(commit(ctx, c.client, []clientv3.Cmp{lock.Fence()}))) {
			t.Errorf("case %d: the holder is fenced off", n)
		}
		must(0, session.Close())
	}
}

func TestInvalidOptionsAreReported(t *testing.T) {
	client, _ := connect(t)
	if _, err := NewSession(t.Context(), client, Options{TTL: time.Millisecond}); code(err) != codes.InvalidArgument {
		t.Fatal(err)
	}
}

func TestRegistrationIsRestored(t *testing.T) {
	const key = "go-web/a:1"
	client, _ := connect(t)
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	done := make(chan error, 1)
	go func() {
		done <- Register(ctx, client, "go-web", Instance{Address: "a:1"}, Options{TTL: 20 * time.Second})
	}()
	createdAfter := func(revision int64) *mvccpb.KeyValue {
		return eventually(t, func(ctx context.Context) (*mvccpb.KeyValue, error) {
			found, err := client.Get(ctx, key)
			if err != nil || len(found.Kvs) == 0 || found.Kvs[0].CreateRevision <= revision {
				return nil, errors.Join(errors.New("not registered"), err)
			}
			return found.Kvs[0], nil
		})
	}
	first := createdAfter(0)
	// List is a serializable read: it checks the format, but may return a record that is already deleted.
	eventually(t, func(ctx context.Context) (any, error) {
		if listed, err := must(endpoints.NewManager(client, "go-web")).List(ctx); listed[key].Addr != "a:1" {
			return nil, errors.Join(errors.New("etcd's naming package does not list the instance"), err)
		}
		return nil, nil
	})
	deleteKey(t, client, key, first.CreateRevision)
	second := createdAfter(first.CreateRevision)
	eventually(t, func(ctx context.Context) (any, error) {
		if _, err := client.Revoke(ctx, clientv3.LeaseID(second.Lease)); code(err) != codes.NotFound {
			return nil, err
		}
		return nil, nil
	})
	createdAfter(second.CreateRevision)
	stop()
	must(0, <-done)
	eventually(t, func(ctx context.Context) (any, error) {
		if found, err := client.Get(ctx, key); err != nil || len(found.Kvs) > 0 {
			return nil, errors.Join(errors.New("still registered"), err)
		}
		return nil, nil
	})
}

func TestWorkersShareAnAddressAndAreNoLeader(t *testing.T) {
	client, _ := connect(t)
	ctx := withinAMinute(t)
	instance := Instance{Address: "http://a:1/x", Weight: 1, Labels: map[string]string{}}
	var workers []*Registration
	for range 3 {
		workers = append(workers, must(NewRegistration(ctx, client, t.Name(), instance, Options{TTL: time.Minute})))
	}
	must(0, workers[2].Update(ctx, Instance{Address: instance.Address, Unhealthy: true}))
	if value, hasLeader, err := Leader(ctx, client, t.Name()); hasLeader || err != nil {
		t.Error(value, err)
	}
	next, stop := iter.Pull2(WatchInstances(ctx, client, t.Name()))
	defer stop()
	expectNext(t, next, []Instance{instance})

	must(0, workers[2].Drain(0))
	must(0, workers[0].Drain(0))
	instance.Weight = 2
	must(0, workers[1].Update(ctx, instance))
	expectNext(t, next, []Instance{instance})
	must(0, workers[1].Drain(0))
	expectNext(t, next, nil)
}

func TestLeadRejoinsAfterALossAndReturnsTheResult(t *testing.T) {
	client, _ := connect(t)
	ctx := withinAMinute(t)
	finished := errors.New("finished")
	terms := 0
	work := func(leading context.Context, lock *Lock) error {
		switch terms++; terms {
		case 1:
			deleteKey(t, client, lock.Key, lock.Token)
		case 2:
			lock.session.end(errSilent)
		default:
			return finished
		}
		<-leading.Done()
		return nil
	}
	if err := Lead(ctx, client, t.Name(), "one", Options{TTL: time.Minute}, work); err != finished {
		t.Fatal(terms, err)
	}
	if value, hasLeader, err := Leader(ctx, client, t.Name()); hasLeader || err != nil {
		t.Error(value, err)
	}
	if err := Lead(ctx, client, "", "one", Options{}, work); code(err) != codes.InvalidArgument {
		t.Error(err)
	}
}

func TestAnUpdateOutlastsAnAlarm(t *testing.T) {
	client, _ := connect(t)
	ctx := t.Context()
	instance := Instance{Address: "a:1", Weight: 3, Labels: map[string]string{"v": "2"}}
	registration := must(NewRegistration(ctx, client, "web", instance, Options{TTL: time.Minute, Namespace: "go/"}))
	next, stop := iter.Pull2(WatchInstances(ctx, client, "go/web"))
	defer stop()
	expectNext(t, next, []Instance{instance})

	member := must(get(ctx, client, "k")).Header.MemberId
	alarm := func(action etcdserverpb.AlarmRequest_AlarmAction) {
		request := &etcdserverpb.AlarmRequest{Action: action, MemberID: member, Alarm: etcdserverpb.AlarmType_NOSPACE}
		eventually(t, func(ctx context.Context) (any, error) {
			return etcdserverpb.NewMaintenanceClient(client.ActiveConnection()).Alarm(ctx, request)
		})
	}
	alarm(etcdserverpb.AlarmRequest_ACTIVATE)
	instance.Unhealthy = true
	if err := registration.Update(ctx, instance); code(err) != codes.ResourceExhausted {
		t.Error(err)
	}
	alarm(etcdserverpb.AlarmRequest_DEACTIVATE)
	expectNext(t, next, []Instance{instance})

	must(0, registration.Close())
	expectNext(t, next, nil)
	if err := registration.Update(ctx, instance); err != errClosed {
		t.Fatal(err)
	}
}

func TestInstancesAreReadInPages(t *testing.T) {
	client, _ := connect(t)
	for host := range 3 {
		var puts []clientv3.Op
		for port := range minPageKeys / 2 {
			address := fmt.Sprintf("a%d:%d", host, port+1)
			puts = append(puts, clientv3.OpPut("paged/"+address, must(Instance{Address: address}.encode())))
		}
		must(commit(t.Context(), client, nil, puts...))
	}
	if found := must(Instances(t.Context(), client, "paged")); len(found) != 3*minPageKeys/2 {
		t.Fatal(len(found))
	}
}

func TestRecordsAreValidatedAndReadFieldByField(t *testing.T) {
	var cases struct {
		Valid       []string `json:"valid_addresses"`
		Invalid     []string `json:"invalid_addresses"`
		Unspecified []string `json:"unspecified_addresses"`
		Metadata    []struct {
			Instance
			Stored  json.RawMessage
			Healthy bool
		}
	}
	must(0, json.Unmarshal(must(os.ReadFile("../records.json")), &cases))
	for n, address := range slices.Concat(cases.Valid, cases.Invalid, cases.Unspecified) {
		if _, err := (Instance{Address: address}).encode(); (err == nil) != (n < len(cases.Valid)) {
			t.Errorf("%q: %v", address, err)
		}
	}
	if record := must(Instance{Address: "a:1"}.encode()); !strings.Contains(record, `"Metadata":null`) {
		t.Error(record)
	}
	for _, c := range cases.Metadata {
		expected := Instance{"a:1", c.Weight, c.Zone, c.Labels, !c.Healthy, c.Weight == 0}
		for _, record := range []string{`{"Addr":"a:1","Metadata":` + string(c.Stored) + "}", must(expected.encode())} {
			if found, _ := decodeInstance([]byte(record)); !reflect.DeepEqual(found, expected) {
				t.Errorf("%s: %+v", record, found)
			}
		}
	}
}
