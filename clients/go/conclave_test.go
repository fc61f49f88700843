package conclave

import (
	"context"
	"errors"
	"os"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/naming/endpoints"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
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

func connect(t *testing.T, options ...grpc.DialOption) (*clientv3.Client, *Session) {
	urls := os.Getenv("CONCLAVE_ENDPOINTS")
	if urls == "" {
		t.Fatal("set CONCLAVE_ENDPOINTS to a test cluster")
	}
	client := eventually(t, func(context.Context) (*clientv3.Client, error) {
		return clientv3.New(clientv3.Config{Endpoints: strings.Split(urls, ","), Username: "root", Password: "secret", DialOptions: options})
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

func TestForcedReleaseIsNoticedAndFenced(t *testing.T) {
	client, session := connect(t)
	ctx := t.Context()
	first := must(session.Campaign(ctx, t.Name(), "one"))
	if value, _, err := Leader(ctx, client, t.Name()); value != "one" {
		t.Fatal(value, err)
	}
	if _, err := session.TryLock(ctx, t.Name()); !errors.Is(err, ErrHeld) {
		t.Fatal(err)
	}
	short, cancel := context.WithTimeout(ctx, 200*time.Millisecond)
	defer cancel()
	if _, err := session.Lock(short, t.Name()); !errors.Is(err, context.DeadlineExceeded) {
		t.Fatal(err)
	}
	deleteKey(t, client, first.Key, first.Token)
	<-first.Context().Done()
	second := must(session.Lock(ctx, t.Name()))
	holds := func(l *Lock) bool {
		return eventually(t, func(ctx context.Context) (*clientv3.TxnResponse, error) {
			return client.Txn(ctx).If(l.Fence()).Commit()
		}).Succeeded
	}
	if second.Token <= first.Token || holds(first) || !holds(second) {
		t.Fatal("the first holder is not fenced off")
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

// With one of three members hung, round-robin balancing makes every third call hang.
func TestLockPassesAHungMember(t *testing.T) {
	var calls atomic.Int64
	hang := func(ctx context.Context, method string, request, reply any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
		if (calls.Load() > 0 || strings.HasSuffix(method, "/Acquire")) && calls.Add(1)%3 == 1 {
			<-ctx.Done()
		}
		return invoke(ctx, method, request, reply, conn, options...)
	}
	_, session := connect(t, grpc.WithChainUnaryInterceptor(hang))
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	if _, err := session.Lock(ctx, t.Name()); err != nil {
		t.Fatal(err)
	}
}
