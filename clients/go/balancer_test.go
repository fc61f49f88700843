package conclave

import (
	"context"
	"fmt"
	"io"
	"iter"
	"log"
	"net"
	"net/http"
	"net/http/httputil"
	"os"
	"path"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
)

// callBalancer spreads the calls of each connection over two members, and can make some of them fall silent.
type callBalancer struct {
	address string
	// Open calls get no more responses once era has changed.
	era atomic.Int64

	mu sync.Mutex
	// swallow has the number of future calls of each method that get no response.
	swallow map[string]int
}

// mutedWriter drops a call's responses after its era.
type mutedWriter struct {
	http.ResponseWriter
	balancer *callBalancer
	era      int64
}

func (w mutedWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }

func (w mutedWriter) Write(data []byte) (int, error) {
	if w.era != w.balancer.era.Load() {
		return len(data), nil
	}
	return w.ResponseWriter.Write(data)
}

func startCallBalancer(t *testing.T) *callBalancer {
	return startCallBalancerOn(t, listen("127.0.0.1:0"))
}

func startCallBalancerOn(t *testing.T, listener net.Listener) *callBalancer {
	// The first endpoint may be dead.
	members := strings.Split(os.Getenv("CONCLAVE_ENDPOINTS"), ",")[1:]
	if len(members) < 2 {
		t.Fatal("set CONCLAVE_ENDPOINTS to three members")
	}
	var http2 http.Protocols
	http2.SetUnencryptedHTTP2(true)
	var turn atomic.Int64
	proxy := &httputil.ReverseProxy{
		Transport: &http.Transport{Protocols: &http2},
		ErrorLog:  log.New(io.Discard, "", 0),
		Rewrite: func(request *httputil.ProxyRequest) {
			request.Out.URL.Scheme = "http"
			request.Out.URL.Host = authorityOf(members[turn.Add(1)%2])
		},
	}

	b := &callBalancer{address: listener.Addr().String()}
	server := &http.Server{Protocols: &http2, Handler: http.HandlerFunc(func(response http.ResponseWriter, request *http.Request) {
		if b.swallows(path.Base(request.URL.Path)) {
			<-request.Context().Done()
			return
		}
		proxy.ServeHTTP(mutedWriter{response, b, b.era.Load()}, request)
	})}
	go server.Serve(listener)
	t.Cleanup(func() { _ = server.Close() })
	return b
}

func (b *callBalancer) swallows(method string) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.swallow[method] == 0 {
		return false
	}
	b.swallow[method]--
	return true
}

// silence affects the open calls and some future ones. Probes go on passing.
func (b *callBalancer) silence(futureCalls map[string]int) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.swallow = futureCalls
	b.era.Add(1)
}

func TestALockAndAWatchLeaveASilentMemberBehindAGRPCBalancer(t *testing.T) {
	t.Parallel()
	ctx := withinAMinute(t)
	front := startCallBalancer(t)
	session := must(NewSession(ctx, connectTo(t, front.address), Options{TTL: time.Minute}))
	defer session.Close()
	held := must(session.Lock(ctx, t.Name()+"-held"))
	next, stop := iter.Pull2(WatchLeader(ctx, connectTo(t, front.address), t.Name()))
	defer stop()
	expectNext(t, next, Leadership{})
	leading := must(session.Campaign(ctx, t.Name(), "one"))
	expectNext(t, next, Leadership{"one", leading.Token})

	front.silence(map[string]int{"Run": 4})
	must(0, leading.Unlock(ctx))
	expectNext(t, next, Leadership{})
	must(0, context.Cause(held.Context()))
}

func TestANewcomerPassesASilentMemberBehindAGRPCBalancer(t *testing.T) {
	t.Parallel()
	ctx := withinAMinute(t)
	front := startCallBalancer(t)
	client := connectTo(t, front.address)

	front.silence(map[string]int{"Authenticate": 2, "Run": 2, "Txn": 2, "Range": 3})
	defer must(NewRegistration(ctx, client, t.Name(), Instance{Address: "a:1"}, Options{TTL: time.Minute})).Drain(0)
	if found := must(Instances(ctx, client, t.Name())); len(found) != 1 {
		t.Fatal(found)
	}
}

func TestALoginWaitsLongerForItsCopy(t *testing.T) {
	t.Parallel()
	front := startCallBalancer(t)
	client := connectTo(t, front.address)

	front.silence(map[string]int{"Authenticate": 1})
	began := time.Now()
	must(Instances(withinAMinute(t), client, t.Name()))
	if took := time.Since(began); took < time.Second {
		t.Fatal(took)
	}
}

// findsBalancer surveys one member, and calls hold before each call of a survey.
func findsBalancer(t *testing.T, limit time.Duration, hold func(context.Context)) bool {
	intercept := func(ctx context.Context, method string, request, response any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
		if path.Base(method) == "AuthStatus" {
			hold(ctx)
		}
		return invoke(ctx, method, request, response, conn, options...)
	}
	member := strings.Split(os.Getenv("CONCLAVE_ENDPOINTS"), ",")[1]
	conn := must(routerOf(connectTo(t, member, grpc.WithChainUnaryInterceptor(intercept))).connect(withinAMinute(t)))
	defer conn.release()

	ctx, cancel := context.WithTimeout(t.Context(), limit)
	defer cancel()
	return conn.awaitBalancer(ctx)
}

func TestABalancerIsFoundAlthoughOneOfItsTwoMembersIsSilent(t *testing.T) {
	t.Parallel()
	var calls atomic.Int64
	silenceEverySecond := func(ctx context.Context) {
		if calls.Add(1)%2 == 0 {
			<-ctx.Done()
		}
	}
	if !findsBalancer(t, time.Minute, silenceEverySecond) {
		t.Fatal("no proof")
	}
}

func TestOneMemberThatStallsInASurveyIsNoBalancer(t *testing.T) {
	t.Parallel()
	var calls atomic.Int64
	stallAfterTwo := func(ctx context.Context) {
		if calls.Add(1) > 2 {
			<-ctx.Done()
		}
	}
	if findsBalancer(t, 3*time.Second, stallAfterTwo) {
		t.Fatal("a false proof")
	}
}

// withFakeMembers runs a test on a fake clock. Each call of a survey gets its number, from 1, and returns a member's ID.
func withFakeMembers(t *testing.T, answer func(call int64) uint64, test func(*testing.T, *connection)) {
	var calls atomic.Int64
	intercept := func(_ context.Context, _ string, _, response any, _ *grpc.ClientConn, _ grpc.UnaryInvoker, _ ...grpc.CallOption) error {
		response.(*etcdserverpb.AuthStatusResponse).Header = &etcdserverpb.ResponseHeader{MemberId: answer(calls.Add(1))}
		return nil
	}
	client := must(clientv3.New(clientv3.Config{
		Endpoints:   strings.Split(os.Getenv("CONCLAVE_ENDPOINTS"), ","),
		DialOptions: []grpc.DialOption{grpc.WithChainUnaryInterceptor(intercept)},
	}))
	defer client.Close()
	// The first call creates this channel. If the bubble owned it, Close would panic.
	client.Ctx().Done()

	synctest.Test(t, func(t *testing.T) { test(t, &connection{dialed: client, balancer: newBalancerDetector()}) })
}

func TestOnlyALastingReorderingProvesABalancer(t *testing.T) {
	t.Parallel()
	const secondSurvey = 2 * callCopyDelay
	for lateBy, isProof := range map[time.Duration]bool{urgentCopyDelay / 2: false, 2 * urgentCopyDelay: true} {
		delayHalfOfFirstSurvey := func(call int64) uint64 {
			if call <= surveyCalls/2 {
				time.Sleep(secondSurvey + lateBy)
			}
			return 1
		}
		withFakeMembers(t, delayHalfOfFirstSurvey, func(t *testing.T, conn *connection) {
			conn.surveyIfDue(urgentSurveyAge)
			time.Sleep(secondSurvey)
			conn.surveyIfDue(urgentSurveyAge)
			time.Sleep(urgentSurveyAge)

			if isFound := conn.balancer.found.Err() != nil; isFound != isProof {
				t.Errorf("responses that are %s late: found a balancer: %t", lateBy, isFound)
			}
		})
	}
}

// surveyForAMinute does what a connection with a watch does.
func surveyForAMinute(conn *connection) {
	for range time.Minute / probeInterval {
		conn.surveyIfDue(routineSurveyAge)
		time.Sleep(probeInterval)
	}
}

func TestAWatchFindsABalancerThatTheFirstSurveyMissed(t *testing.T) {
	t.Parallel()
	spreadOnlyLater := func(call int64) uint64 {
		if call <= surveyCalls {
			return 1
		}
		return uint64(1 + call%2)
	}
	withFakeMembers(t, spreadOnlyLater, func(t *testing.T, conn *connection) {
		if surveyForAMinute(conn); conn.balancer.found.Err() == nil {
			t.Fatal("no proof")
		}
	})
}

func TestAWatchOnOneMemberRestsAfterTwoSurveys(t *testing.T) {
	t.Parallel()
	var calls atomic.Int64
	count := func(int64) uint64 {
		calls.Add(1)
		return 1
	}
	withFakeMembers(t, count, func(t *testing.T, conn *connection) {
		if surveyForAMinute(conn); calls.Load() != 2*surveyCalls || conn.balancer.found.Err() != nil {
			t.Fatal(calls.Load(), conn.balancer.found.Err())
		}
	})
}

func TestASessionResumesWithFewStreamsWhenAllMembersBehindAGRPCBalancerAreSlow(t *testing.T) {
	t.Parallel()
	var streams atomic.Int64
	startSlowly := func(ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer, options ...grpc.CallOption) (grpc.ClientStream, error) {
		streams.Add(1)
		pause(ctx, time.Second)
		return open(ctx, desc, conn, method, options...)
	}
	client := connectTo(t, startCallBalancer(t).address, grpc.WithChainStreamInterceptor(startSlowly))
	ctx := withinAMinute(t)
	session := must(NewSession(ctx, client, Options{TTL: time.Minute}))
	defer session.Close()
	held := must(session.Lock(ctx, t.Name()))

	eventually(t, func(context.Context) (any, error) {
		streams.Store(0)
		session.table.stream.close(errNotServing)
		must(0, must(session.Lock(ctx, t.Name()+"-after")).Unlock(ctx))
		// The delay between copies alone exceeds a second only after 14 of them.
		if count := streams.Load(); count < 2 || count > 9 {
			return nil, fmt.Errorf("%d streams", count)
		}
		return nil, nil
	})
	must(0, context.Cause(held.Context()))
}

func TestALargeEventCrossesASlowLinkBehindAGRPCBalancer(t *testing.T) {
	t.Parallel()
	ctx := withinAMinute(t)
	writer, _ := connect(t)
	front := startCallBalancerOn(t, &slowListener{Listener: listen("127.0.0.1:0")})
	write := func() { must(commit(ctx, kvOf(writer), nil, putChild(t.Name(), 1, 1_400_000))) }
	write()

	// If each event ends its watch, the listings go on until ctx ends.
	must(0, children(connectTo(t, front.address), t.Name()).follow(ctx, func(_ snapshot, events []*clientv3.Event) bool {
		if events == nil {
			write()
		}
		return events == nil
	}))
}

func TestOnlyALargeValueExcusesTheSilenceOfAWatch(t *testing.T) {
	t.Parallel()
	keys := snapshot{}
	for number := range 10_000 {
		keys[strconv.Itoa(number)] = &mvccpb.KeyValue{Value: make([]byte, 200)}
	}
	if excused := keys.transferTime(30 * time.Second); excused > 10*time.Millisecond {
		t.Error("small values:", excused)
	}

	keys["large"] = &mvccpb.KeyValue{Value: make([]byte, 1_000_000)}
	if excused := keys.transferTime(24 * time.Second); excused.Round(time.Second) != 8*time.Second {
		t.Error("a large value:", excused)
	}
}

func TestAHealthyWatchPassesItsProbes(t *testing.T) {
	t.Parallel()
	client, _ := connect(t)
	ctx, cancel := context.WithTimeout(t.Context(), probeTimeout+time.Second)
	defer cancel()
	watcher := must(children(client, t.Name()).openWatcher(t.Context(), cancel))
	events := watcher.Watch(t.Context(), t.Name())

	if awaitSilence(ctx, watcher, probeTimeout); ctx.Err() == nil {
		t.Fatal("the member counts as silent")
	}
	must(commit(t.Context(), kvOf(client), nil, clientv3.OpPut(t.Name(), "")))
	if response := <-events; len(response.Events) != 1 {
		t.Fatal(response.Err())
	}
}
