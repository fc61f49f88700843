package conclave

import (
	"context"
	"iter"
	"net"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
)

// balancer is one address in front of a live member.
type balancer struct {
	net.Listener
	accepted      atomic.Int64
	silentThrough atomic.Int64
	// If set, the connections up to this number stall until the next one arrives, and all later ones are silent.
	overloadedAt atomic.Int64
}

func listen(address string) net.Listener { return must(net.Listen("tcp", address)) }

func startBalancer(t *testing.T, listener net.Listener) *balancer {
	b := &balancer{Listener: listener}
	t.Cleanup(func() { _ = b.Close() })
	urls := os.Getenv("CONCLAVE_ENDPOINTS")
	member := urls[strings.LastIndex(urls, "/")+1:]
	go func() {
		for near, err := b.Accept(); err == nil; near, err = b.Accept() {
			far := must(net.Dial("tcp", member))
			number := b.accepted.Add(1)
			go b.relay(near, far, number)
			go b.relay(far, near, number)
		}
	}()
	return b
}

func (b *balancer) relay(source, target net.Conn, number int64) {
	defer target.Close()
	data := make([]byte, 64<<10)
	for size, err := source.Read(data); err == nil; size, err = source.Read(data) {
		last := b.overloadedAt.Load()
		for b.accepted.Load() == last {
			time.Sleep(10 * time.Millisecond)
		}
		if number > b.silentThrough.Load() && (last == 0 || number <= last) {
			_, _ = target.Write(data[:size])
		}
	}
}

// silence drops all data of the open connections, and of the next ones.
func (b *balancer) silence(futureConnections int64) {
	b.silentThrough.Store(b.accepted.Load() + futureConnections)
}

func connectTo(t *testing.T, endpoint string, options ...grpc.DialOption) *clientv3.Client {
	client := eventually(t, func(context.Context) (*clientv3.Client, error) {
		return clientv3.New(clientv3.Config{Endpoints: []string{endpoint}, Username: "root", Password: "secret", DialOptions: options})
	})
	t.Cleanup(func() { _ = client.Close() })
	return client
}

func withinAMinute(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	t.Cleanup(cancel)
	return ctx
}

func TestALockAndAWatchPassManySilentConnectionsToOneAddress(t *testing.T) {
	t.Parallel()
	ctx := withinAMinute(t)
	front := startBalancer(t, listen("127.0.0.1:0"))
	session := must(NewSession(ctx, connectTo(t, front.Addr().String()), Options{TTL: time.Minute}))
	defer session.Close()
	held := must(session.Lock(ctx, t.Name()+"-held"))
	next, stop := iter.Pull2(WatchLeader(ctx, connectTo(t, front.Addr().String()), t.Name()))
	defer stop()
	expectNext(t, next, Leadership{})

	front.silence(20)
	elected := make(chan *Lock, 1)
	go func() { elected <- must(session.Campaign(ctx, t.Name(), "new")) }()
	if leader, err, _ := next(); leader.Token != (<-elected).Token {
		t.Fatal(leader, err)
	}
	must(0, context.Cause(held.Context()))
}

func TestALateHeartbeatNeedsNoNewConnection(t *testing.T) {
	t.Parallel()
	ctx := withinAMinute(t)
	front := startBalancer(t, listen("127.0.0.1:0"))
	session := must(NewSession(ctx, connectTo(t, front.Addr().String()), Options{TTL: time.Minute}))
	defer session.Close()

	front.overloadedAt.Store(front.accepted.Load())
	must(session.Lock(ctx, t.Name()))
	must(session.router.connect(ctx)).release()
}

func TestABusyProcessWaitsForItsDialBeforeItStartsAnother(t *testing.T) {
	t.Parallel()
	front := startBalancer(t, listen("127.0.0.1:0"))
	r := routerOf(connectTo(t, front.Addr().String()))
	front.silence(10)
	_, running := r.currentOrSearch()

	dialsAfter := func(stepDelay time.Duration) int {
		must(0, r.startDial(running, stepDelay))
		return running.dials
	}
	if dials := [3]int{dialsAfter(time.Second), dialsAfter(time.Second), dialsAfter(0)}; dials != [3]int{1, 1, 2} {
		t.Fatal(dials)
	}
}

func TestAllNamesAreLookedUpBeforeAMemberFails(t *testing.T) {
	t.Parallel()
	ctx := withinAMinute(t)
	address := startBalancer(t, listen("127.0.0.1:0")).Addr().String()
	client := connectTo(t, address)
	client.SetEndpoints(address, strings.Replace(address, "127.0.0.1", "localhost", 1))
	lookedUp := make(chan struct{}, 1)
	routerOf(client).turn = 0
	routerOf(client).names.lookUpHost = func(context.Context, string) ([]string, error) {
		notify(lookedUp)
		return []string{"127.0.0.1"}, nil
	}

	must(Instances(ctx, client, t.Name()))
	select {
	case <-lookedUp:
	case <-ctx.Done():
		t.Fatal("the second endpoint was not looked up")
	}
}

func TestEachAddressOfANameIsTriedWhileTheNameServerIsSilent(t *testing.T) {
	t.Parallel()
	ctx := withinAMinute(t)
	front := startBalancer(t, listen("127.0.0.1:0"))
	_, port, _ := net.SplitHostPort(front.Addr().String())
	silent := listen("127.0.0.2:" + port)
	defer silent.Close()

	client := connectTo(t, "localhost:"+port)
	var hasAnswered atomic.Bool
	routerOf(client).names.lookUpHost = func(context.Context, string) ([]string, error) {
		if hasAnswered.Swap(true) {
			<-ctx.Done()
		}
		return []string{"127.0.0.2", "127.0.0.1"}, nil
	}
	must(Instances(ctx, client, t.Name()))
	front.silence(0)
	must(Instances(ctx, client, t.Name()))
}

func TestStaleAndAgeingTokensAreReplaced(t *testing.T) {
	t.Parallel()
	ctx := withinAMinute(t)
	client, _ := connect(t)
	shared := &routerOf(client).login
	shared.latest.Store(new("stale.1"))
	must(Instances(ctx, client, t.Name()))
	shared.latest.Store(new("stale.1"))
	defer must(NewSession(ctx, client, Options{TTL: time.Minute})).Close()

	ageing := shared.latest.Load()
	shared.renewAt.Store(new(time.Now()))
	for shared.latest.Load() == ageing {
		if !pause(ctx, retryPause) {
			t.Fatal("the token was not renewed")
		}
	}
}

// slowMethod delays each call of one method as a busy member would, and counts those calls.
type slowMethod struct {
	name  string
	isOn  atomic.Bool
	calls atomic.Int64
}

func (m *slowMethod) delay(ctx context.Context, method string) {
	if m.isOn.Load() && strings.HasSuffix(method, m.name) {
		m.calls.Add(1)
		pause(ctx, 5*time.Second)
	}
}

func (m *slowMethod) connect(t *testing.T) *clientv3.Client {
	unary := func(ctx context.Context, method string, request, response any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
		m.delay(ctx, method)
		return invoke(ctx, method, request, response, conn, options...)
	}
	streaming := func(ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer, options ...grpc.CallOption) (grpc.ClientStream, error) {
		m.delay(ctx, method)
		return open(ctx, desc, conn, method, options...)
	}
	address := startBalancer(t, listen("127.0.0.1:0")).Addr().String()
	return connectTo(t, address, grpc.WithChainUnaryInterceptor(unary), grpc.WithChainStreamInterceptor(streaming))
}

func TestSlowWorkIsQueuedOnce(t *testing.T) {
	t.Parallel()
	var cases sync.WaitGroup
	for _, name := range []string{"/Authenticate", "/Run", "/Txn"} {
		ctx := withinAMinute(t)
		slow := &slowMethod{name: name}
		session := must(NewSession(ctx, slow.connect(t), Options{TTL: time.Minute}))
		cases.Go(func() {
			defer session.Close()
			// As after the restart of its member, the session needs a new login and a new stream.
			slow.isOn.Store(true)
			session.router.login.latest.Store(nil)
			session.table.stream.close(errNotServing)

			must(0, must(session.Lock(ctx, t.Name()+name)).Write(ctx))
			if calls := slow.calls.Load(); calls != 1 {
				t.Errorf("%s was called %d times", name, calls)
			}
		})
	}
	cases.Wait()
}

func TestImpatientCallersShareASlowLogin(t *testing.T) {
	t.Parallel()
	slow := &slowMethod{name: "/Authenticate"}
	client := slow.connect(t)
	slow.isOn.Store(true)

	eventually(t, func(ctx context.Context) ([]Instance, error) {
		ctx, cancel := context.WithTimeout(ctx, time.Second)
		defer cancel()
		return Instances(ctx, client, t.Name())
	})
	if calls := slow.calls.Load(); calls != 1 {
		t.Errorf("%d logins", calls)
	}
}
