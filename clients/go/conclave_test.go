package conclave

import (
	"context"
	"errors"
	"os"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/naming/endpoints"
	"google.golang.org/grpc/codes"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func connect(t *testing.T) (*clientv3.Client, *Session) {
	urls := os.Getenv("CONCLAVE_ENDPOINTS")
	if urls == "" {
		t.Fatal("set CONCLAVE_ENDPOINTS to a test cluster")
	}
	client := must(clientv3.New(clientv3.Config{Endpoints: strings.Split(urls, ","), Username: "root", Password: "secret"}))
	session := must(NewSession(t.Context(), client, Options{TTL: time.Minute}))
	t.Cleanup(func() { must(0, errors.Join(session.Close(), client.Close())) })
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
	must(client.Delete(ctx, first.Key))
	<-first.Context().Done()
	second := must(session.Lock(ctx, t.Name()))
	holds := func(l *Lock) bool { return must(client.Txn(ctx).If(l.Fence()).Commit()).Succeeded }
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
	client, _ := connect(t)
	ctx, stop := context.WithCancel(t.Context())
	done := make(chan error)
	go func() { done <- Register(ctx, client, "go-web", Instance{Address: "a:1"}, Options{}) }()
	manager := must(endpoints.NewManager(client, "go-web"))
	registered := func() {
		for must(manager.List(ctx))["go-web/a:1"].Addr != "a:1" {
			pause(ctx, retryPause)
		}
	}
	registered()
	must(client.Delete(ctx, "go-web/a:1"))
	registered()
	must(client.Revoke(ctx, clientv3.LeaseID(must(client.Get(ctx, "go-web/a:1")).Kvs[0].Lease)))
	registered()
	stop()
	if err := <-done; err != nil || len(must(manager.List(t.Context()))) != 0 {
		t.Fatal("still registered", err)
	}
}
