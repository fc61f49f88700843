package conclave

import (
	"context"
	"fmt"
	"iter"
	"log"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/namespace"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// logLines receives the output of the default logger. Tests that use it cannot run in parallel.
type logLines chan string

func (l logLines) Write(line []byte) (int, error) {
	select {
	case l <- string(line):
	default:
	}
	return len(line), nil
}

func captureLog(t *testing.T) logLines {
	lines := make(logLines, 100)
	log.SetOutput(lines)
	t.Cleanup(func() { log.SetOutput(os.Stderr) })
	return lines
}

func (l logLines) await(t *testing.T, message, cause string) {
	t.Helper()
	for ctx := withinAMinute(t); ; {
		select {
		case line := <-l:
			if strings.Contains(line, message) && strings.Contains(line, cause) {
				return
			}
		case <-ctx.Done():
			t.Fatalf("%q was not logged with %q", message, cause)
		}
	}
}

func TestARegistrationThatCannotConnectLogsTheCause(t *testing.T) {
	lines := captureLog(t)
	withoutTLS := startBalancer(t, listen("127.0.0.1:0")).Addr().String()
	client := must(clientv3.New(clientv3.Config{Endpoints: []string{"https://" + withoutTLS}}))
	defer client.Close()

	go Register(t.Context(), client, "web", Instance{Address: "a:1"}, Options{})
	lines.await(t, "cannot connect to any member", "handshake")
}

func TestLongWaitsAreLoggedAtALimitedRate(t *testing.T) {
	lines := captureLog(t)
	synctest.Test(t, func(t *testing.T) {
		var waits waitLog
		for began := time.Now(); time.Since(began) < 30*time.Second; time.Sleep(retryPause) {
			waits.warnIfDue(began, "waiting", errSilent)
			if time.Since(began) < quietWait && len(lines) > 0 {
				t.Fatal("a short wait was logged")
			}
		}
	})
	if len(lines) != 3 {
		t.Fatalf("%d lines", len(lines))
	}
}

var errFull = status.Error(codes.ResourceExhausted, "conclave: too many leases: renewals are late, so this member accepts no new session")

// refusingMembers are five endpoints, some of which refuse the streams of sessions.
type refusingMembers struct {
	client *clientv3.Client
	// refusals has the error of each refusing address.
	refusals sync.Map
	attempts atomic.Int64
}

func startRefusingMembers(t *testing.T) *refusingMembers {
	members := &refusingMembers{}
	refuse := func(ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer, options ...grpc.CallOption) (grpc.ClientStream, error) {
		if strings.HasSuffix(method, "/Run") {
			members.attempts.Add(1)
			if refusal, exists := members.refusals.Load(conn.Target()[strings.LastIndex(conn.Target(), "/")+1:]); exists {
				return nil, refusal.(error)
			}
		}
		return open(ctx, desc, conn, method, options...)
	}

	var addresses []string
	for range 5 {
		addresses = append(addresses, startBalancer(t, listen("127.0.0.1:0")).Addr().String())
	}
	members.client = connectTo(t, addresses[0], grpc.WithChainStreamInterceptor(refuse))
	members.client.SetEndpoints(addresses...)
	return members
}

func (m *refusingMembers) refuseAll(refusal error) {
	m.attempts.Store(0)
	for _, address := range m.client.Endpoints() {
		m.refusals.Store(address, refusal)
	}
}

func TestARefusedSessionFindsTheOneMemberWithRoom(t *testing.T) {
	t.Parallel()
	ctx := withinAMinute(t)
	members := startRefusingMembers(t)
	earlier := must(NewSession(ctx, members.client, Options{TTL: time.Minute}))
	defer earlier.Close()
	held := must(earlier.Lock(ctx, t.Name()))

	for _, refusal := range []error{errFull, rpctypes.ErrGRPCRequestTooManyRequests} {
		for _, hasRoom := range members.client.Endpoints() {
			members.refuseAll(refusal)
			members.refusals.Delete(hasRoom)
			must(0, must(NewSession(ctx, members.client, Options{TTL: time.Minute})).Close())
		}
	}

	// The earlier session could not have resumed, so it has kept its stream.
	members.refuseAll(errFull)
	must(earlier.Lock(ctx, t.Name()+"-later"))
	must(0, context.Cause(held.Context()))
}

func TestASessionFailsOnceNoOtherMemberCanHaveRoom(t *testing.T) {
	t.Parallel()
	members := startRefusingMembers(t)
	maxLeases := status.Error(codes.ResourceExhausted, "conclave: too many leases; revoke some or raise --max-leases")
	for refusal, expected := range map[error]int64{errFull: 5, maxLeases: 1} {
		members.refuseAll(refusal)
		if _, err := NewSession(withinAMinute(t), members.client, Options{}); err != refusal || members.attempts.Load() != expected {
			t.Error(members.attempts.Load(), err)
		}
	}
}

func TestASessionThatBusyMembersKeepRefusingLogsTheCause(t *testing.T) {
	lines := captureLog(t)
	members := startRefusingMembers(t)
	members.refuseAll(rpctypes.ErrGRPCRequestTooManyRequests)

	go NewSession(t.Context(), members.client, Options{})
	lines.await(t, "a call keeps failing", "too many requests")
}

func wrap(client *clientv3.Client, prefix string) *clientv3.Client {
	client.KV = namespace.NewKV(client.KV, prefix)
	client.Watcher = namespace.NewWatcher(client.Watcher, prefix)
	return client
}

func TestWrappedWatchesLeaveASilentMember(t *testing.T) {
	t.Parallel()
	ctx := withinAMinute(t)
	front := startCallBalancer(t)
	client := wrap(connectTo(t, front.address), t.Name()+"/")
	// This watch of the application would keep a shared stream open.
	<-client.Watch(clientv3.WithRequireLeader(ctx), "setting", clientv3.WithCreatedNotify())

	_, session := connect(t)
	var watches []func() (Leadership, error, bool)
	for number := range 2 {
		next, stop := iter.Pull2(WatchLeader(ctx, client, fmt.Sprint(number)))
		defer stop()
		expectNext(t, next, Leadership{})
		// Only an event proves that the watch is open.
		lock := must(session.Campaign(ctx, fmt.Sprint(t.Name(), "/", number), "one"))
		expectNext(t, next, Leadership{"one", lock.Token})
		watches = append(watches, next)
	}

	front.silence(nil)
	must(0, session.Close())
	for _, next := range watches {
		expectNext(t, next, Leadership{})
	}
}

func TestAWrappedWatchWaitsForAnAcceptedToken(t *testing.T) {
	lines := captureLog(t)
	valid := validToken(t)
	client, file := connectWithToken(t, refusedToken)
	first := make(chan error, 1)
	go func() {
		for _, err := range WatchInstances(withinAMinute(t), wrap(client, t.Name()+"/"), "web") {
			first <- err
			return
		}
	}()

	lines.await(t, "login failed", string(file))
	replaceToken(t, file, valid)
	must(0, <-first)
}

func TestADrainRemovesTheInstanceBeforeItWaits(t *testing.T) {
	t.Parallel()
	ctx := withinAMinute(t)
	client, _ := connect(t)
	registration := must(NewRegistration(ctx, client, t.Name(), Instance{Address: "a:1"}, Options{TTL: time.Minute}))

	const period = 5 * time.Second
	began := time.Now()
	drained := make(chan error, 1)
	go func() { drained <- registration.Drain(period) }()
	for found, err := range WatchInstances(ctx, client, t.Name()) {
		if len(must(found, err)) == 0 {
			break
		}
	}
	if len(drained) > 0 {
		t.Fatal("the drain ended before the removal")
	}
	if err := <-drained; err != nil || time.Since(began) < period {
		t.Fatal(time.Since(began), err)
	}
}

func TestARegistrationDrainsByDefaultUnlessItIsUnderALock(t *testing.T) {
	t.Parallel()
	ctx := withinAMinute(t)
	client, session := connect(t)
	register := func(ctx context.Context) *Registration {
		return must(NewRegistration(ctx, client, t.Name(), Instance{Address: "a:1"}, Options{TTL: time.Minute}))
	}
	expectNoDrain := func(holding context.Context, _ *Lock) error {
		derived, cancel := context.WithCancel(holding)
		defer cancel()
		registration := register(derived)
		if registration.drain != 0 {
			t.Error("a holder drains for", registration.drain)
		}
		return registration.Close()
	}
	must(0, Lead(ctx, client, t.Name()+"-leader", "a", Options{TTL: time.Minute}, expectNoDrain))
	must(0, expectNoDrain(must(session.Lock(ctx, t.Name()+"-lock")).Context(), nil))

	registration := register(ctx)
	began := time.Now()
	if err := registration.Close(); err != nil || time.Since(began) < 2*time.Second {
		t.Fatal(time.Since(began), err)
	}
	// A second wait would outlast the test's time limit.
	must(0, registration.Drain(time.Hour))
}

func TestLeadRevokesTheSessionThatItCouldNotClose(t *testing.T) {
	t.Parallel()
	var hasFailed atomic.Bool
	failOnce := func(ctx context.Context, method string, request, response any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
		if strings.HasSuffix(method, "/LeaseRevoke") && !hasFailed.Swap(true) {
			return status.Error(codes.InvalidArgument, "the revocation fails")
		}
		return invoke(ctx, method, request, response, conn, options...)
	}
	client := connectTo(t, strings.Split(os.Getenv("CONCLAVE_ENDPOINTS"), ",")[1], grpc.WithChainUnaryInterceptor(failOnce))

	terms := 0
	work := func(context.Context, *Lock) error {
		if terms++; terms == 1 {
			return ErrLost
		}
		return nil
	}
	if err := Lead(withinAMinute(t), client, t.Name(), "a", Options{TTL: time.Hour}, work); err != nil || !hasFailed.Load() {
		t.Fatal(terms, err)
	}
}

func TestASessionFailsAtOnceOnAServerWithoutSessions(t *testing.T) {
	t.Parallel()
	members := startRefusingMembers(t)
	members.refuseAll(status.Error(codes.Unimplemented, "unknown service conclave.v1.LockSession"))

	_, err := NewSession(withinAMinute(t), members.client, Options{})
	if err != errNoSessions || members.attempts.Load() != 1 {
		t.Fatalf("%d attempts: %v", members.attempts.Load(), err)
	}
}
