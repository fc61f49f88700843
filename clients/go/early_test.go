package conclave

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	pb "github.com/conclave-dev/conclave/clients/go/conclavev1"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// releaseTap records the releases of a client, and can interfere with them and with its transactions.
type releaseTap struct {
	// sent maps the ID of each acquisition to its first *pb.ReleaseLock.
	sent  sync.Map
	drops atomic.Bool
	// beforeTxn can refuse a transaction.
	beforeTxn func() error
}

type tappedStream struct {
	grpc.ClientStream
	tap *releaseTap
}

func (s tappedStream) SendMsg(message any) error {
	request, _ := message.(*pb.LockSessionRequest)
	if release := request.GetRelease(); release != nil {
		drops := s.tap.drops.Load()
		s.tap.sent.LoadOrStore(release.Id, release)
		if drops {
			return nil
		}
	}
	return s.ClientStream.SendMsg(message)
}

func (r *releaseTap) open(t *testing.T, options Options) *Session {
	stream := func(ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer, options ...grpc.CallOption) (grpc.ClientStream, error) {
		opened, err := open(ctx, desc, conn, method, options...)
		return tappedStream{opened, r}, err
	}
	unary := func(ctx context.Context, method string, request, response any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
		if method == "/etcdserverpb.KV/Txn" && r.beforeTxn != nil {
			if err := r.beforeTxn(); err != nil {
				return err
			}
		}
		return invoke(ctx, method, request, response, conn, options...)
	}
	endpoint := startBalancer(t, listen("127.0.0.1:0")).Addr().String()
	client := connectTo(t, endpoint, grpc.WithChainStreamInterceptor(stream), grpc.WithChainUnaryInterceptor(unary))
	options.TTL = time.Minute
	session := must(NewSession(withinAMinute(t), client, options))
	t.Cleanup(func() { _ = session.Close() })
	return session
}

func (r *releaseTap) await(t *testing.T, lock *Lock) *pb.ReleaseLock {
	return eventually(t, func(context.Context) (*pb.ReleaseLock, error) {
		if release, isSent := r.sent.Load(lock.entry.request.Id); isSent {
			return release.(*pb.ReleaseLock), nil
		}
		return nil, errors.New("no release was sent")
	})
}

func TestOnlyAnEarlyReleaseReturnsWithoutItsConfirmation(t *testing.T) {
	t.Parallel()
	for _, isEarly := range []bool{false, true} {
		var tap releaseTap
		tap.drops.Store(true)
		lock := must(tap.open(t, Options{EarlyRelease: isEarly}).Lock(withinAMinute(t), fmt.Sprint(t.Name(), isEarly)))
		brief, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
		defer cancel()
		if err := lock.Unlock(brief); (err == nil) != isEarly || lock.Context().Err() == nil {
			t.Errorf("early: %t; %v", isEarly, err)
		}
	}
}

func TestASessionNeverFindsItsOwnEarlyReleaseInTheWay(t *testing.T) {
	t.Parallel()
	ctx := withinAMinute(t)
	session := new(releaseTap).open(t, Options{EarlyRelease: true, EarlyHandover: true})
	var token int64
	for range 10 {
		for _, acquire := range []func(context.Context, string) (*Lock, error){session.Lock, session.TryLock} {
			lock := must(acquire(ctx, t.Name()))
			if lock.Token <= token {
				t.Fatal(lock.Token, "follows", token)
			}
			token = lock.Token
			must(0, lock.Unlock(ctx))
		}
	}
}

func TestALostEarlyReleaseIsCompletedByTheNextStreamOrByClose(t *testing.T) {
	t.Parallel()
	ctx := withinAMinute(t)
	_, rival := connect(t)
	for name, complete := range map[string]func(*Session){
		"stream": func(s *Session) {
			s.table.mu.Lock()
			defer s.table.mu.Unlock()
			s.table.stream.close(errSilent)
		},
		"close": func(s *Session) { _ = s.Close() },
	} {
		var tap releaseTap
		tap.drops.Store(true)
		session := tap.open(t, Options{EarlyRelease: true})
		lock := must(session.Lock(ctx, t.Name()+name))
		must(0, lock.Unlock(ctx))
		tap.await(t, lock)
		if _, err := rival.TryLock(ctx, t.Name()+name); err != ErrHeld {
			t.Fatal(name, err)
		}

		tap.drops.Store(false)
		complete(session)
		must(rival.Lock(ctx, t.Name()+name))
		if name == "stream" {
			must(0, session.Err())
		}
	}
}

func TestAHandoverIsEarlyOnlyIfEveryWriteHasItsResult(t *testing.T) {
	t.Parallel()
	ctx := withinAMinute(t)
	write := func(lock *Lock) { _ = lock.Write(ctx, clientv3.OpPut(t.Name(), "")) }
	for name, c := range map[string]struct {
		isDefault bool
		work      func(*Lock)
		beforeTxn func(*Lock) error
		isEarly   bool
	}{
		"the default":       {isDefault: true, work: write},
		"no write":          {work: func(*Lock) {}, isEarly: true},
		"a completed write": {work: write, isEarly: true},
		"a fence":           {work: func(lock *Lock) { lock.Fence() }},
		"a running write":   {work: write, beforeTxn: func(lock *Lock) error { return lock.Unlock(ctx) }},
		"a refused write":   {work: write, beforeTxn: func(*Lock) error { return status.Error(codes.PermissionDenied, "refused") }},
	} {
		var tap releaseTap
		lock := must(tap.open(t, Options{EarlyHandover: !c.isDefault}).Lock(ctx, t.Name()+name))
		if c.beforeTxn != nil {
			tap.beforeTxn = func() error { return c.beforeTxn(lock) }
		}
		c.work(lock)
		must(0, lock.Unlock(ctx))
		if tap.await(t, lock).WritesCompleted != c.isEarly {
			t.Errorf("%s: expected early: %t", name, c.isEarly)
		}
	}
}

func TestNothingIsWrittenAfterAnEarlyHandoverWhileTheKeyRemains(t *testing.T) {
	t.Parallel()
	ctx := withinAMinute(t)
	var tap releaseTap
	tap.drops.Store(true)
	session := tap.open(t, Options{EarlyRelease: true, EarlyHandover: true})
	lock := must(session.Lock(ctx, t.Name()))
	must(0, lock.Unlock(ctx))

	if err := lock.Write(ctx, clientv3.OpPut(t.Name(), "")); err != ErrLost {
		t.Error(err)
	}
	if must(commit(ctx, session.keys.kv, []clientv3.Cmp{lock.Fence()})) {
		t.Error("the fence still holds")
	}
}
