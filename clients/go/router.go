package conclave

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

const (
	dialInterval     = 150 * time.Millisecond
	patience         = time.Second
	fastSearch       = 3 * time.Second
	slowDialInterval = 500 * time.Millisecond
	maxDialInterval  = 3 * time.Second
	dialTimeout      = 10 * time.Second
	// A call is overdue after this time. Its member then has as long again to pass a probe.
	callOverdue = time.Second
	// A dial waits for the scheduler about this often: for its lookup, connection, handshakes and probe.
	stepsPerDial = 20
	// One endpoint may be a name or a balancer that leads to several members.
	minMembersToTry = 3
)

// routers maps each open *clientv3.Client to its *router.
var routers sync.Map

// router chooses the member that this package talks to on behalf of one etcd client. That client's own connection
// cannot keep a lock: it goes on sending calls to a silent member, including the login that precedes every stream.
//
// All new calls use the current connection. When it fails, the router leaves it, and the next caller starts a search:
// one dial after another, without waiting for the earlier ones, until a member passes a probe. Dials take turns among
// the endpoints and their addresses. They also repeat an address, because it may be a load balancer.
//
// A default session has 2.75 s left when it notices a silent member. That is enough for 16 dials, so a balancer that
// sends a third of them to the silent member defeats one search in 40 million.
//
// Handshakes are costly, so haste would make an overload worse. All clients of a crashed member dial at once, and
// have more time left, so a search begins slowly unless a heartbeat is overdue. In that case the member may only be
// slow, so the router doubts the connection: it competes with the dials, and is left only if it loses.
type router struct {
	client   *clientv3.Client
	names    nameCache
	login    login
	balancer *balancerDetector
	clock    *clock
	// resuming has an element for each session that has its turn to resume.
	resuming chan struct{}
	waits    waitLog
	// wrappedStream numbers the gRPC stream that new watches of a wrapped client share.
	wrappedStream atomic.Int64

	mu      sync.Mutex
	current *connection
	search  *search
	// turn selects the next dial's endpoint and address.
	turn int
}

// search is guarded by the router's mutex.
type search struct {
	// ctx ends when a dial has won.
	ctx context.Context
	end context.CancelFunc
	// fastFrom begins the period of fast dials.
	fastFrom time.Time
	dials    int
	lastDial time.Time
	// pending counts the candidates that have neither passed nor failed their probe.
	pending  int
	nextDial *time.Timer
	failure  error
}

func routerOf(client *clientv3.Client) *router {
	if found, exists := routers.Load(client); exists {
		return found.(*router)
	}

	found, existed := routers.LoadOrStore(client, &router{
		client:   client,
		names:    nameCache{lookUpHost: net.DefaultResolver.LookupHost, hosts: map[string]*knownHost{}},
		login:    login{client: client, tokens: dialOptionOf[*tokenSource](client)},
		balancer: newBalancerDetector(),
		clock:    systemClock,
		resuming: make(chan struct{}, maxResuming),
		turn:     rand.IntN(1 << 16),
	})
	if !existed {
		context.AfterFunc(client.Ctx(), func() { routers.Delete(client) })
	}
	return found.(*router)
}

// routedKV marks a KV whose calls go through a router.
type routedKV struct{ clientv3.KV }

// kv returns a KV without the wrappers of the client's.
func (r *router) kv() clientv3.KV {
	return routedKV{clientv3.NewKVFromKVClient(etcdserverpb.NewKVClient(r), r.client)}
}

// Invoke makes one attempt at an idempotent call.
func (r *router) Invoke(ctx context.Context, method string, request, response any, options ...grpc.CallOption) error {
	call := unaryCall{method: method, request: request.(proto.Message), responseType: response.(proto.Message).ProtoReflect().Type(), options: options}
	call.requestBytes = int64(proto.Size(call.request))
	return r.attempt(ctx, callOverdue, func(ctx context.Context, conn *connection) error {
		received, err := conn.send(ctx, call)
		if err == nil {
			// Unlike proto.Merge, this does not copy the values.
			received.ProtoReflect().Range(func(field protoreflect.FieldDescriptor, value protoreflect.Value) bool {
				response.(proto.Message).ProtoReflect().Set(field, value)
				return true
			})
		}
		return err
	})
}

// attempt runs call on the current connection, and probes the member whenever another period of overdue has passed.
// It cancels the call only if the member fails a probe and another connection takes over. A call that waits in a busy
// member's queue therefore keeps its place, where a repetition would start at the back and add to the load.
func (r *router) attempt(ctx context.Context, overdue time.Duration, call func(context.Context, *connection) error) error {
	conn, err := r.connect(ctx)
	if err != nil {
		return err
	}
	defer conn.release()

	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	go func() {
		for ctx.Err() == nil && pause(ctx, overdue) {
			if r.replaceIfSilent(ctx, conn, overdue) {
				cancel(errSilent)
			}
		}
	}()

	err = call(ctx, conn)
	if err != nil && context.Cause(ctx) == errSilent {
		return errSilent
	}
	if r.login.isFileRefused(err) {
		// Another member may already have the token's key. Many refused callers must not cause a handshake each.
		r.retire(conn, dialInterval)
		return errTokenRefused
	}
	return err
}

// retire sends new calls to the member whose turn follows that of conn, unless conn is younger than minAge.
// Its sessions and watches stay.
func (r *router) retire(conn *connection, minAge time.Duration) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.current != conn || time.Since(conn.chosen) < minAge {
		return
	}

	r.current = nil
	r.turn = conn.target.turn + 1
	conn.isRetired.Store(true)
	if conn.watches.Load() == 0 {
		conn.leave()
	}
}

// replaceIfSilent returns true if conn fails a probe, and then loses a search.
func (r *router) replaceIfSilent(ctx context.Context, conn *connection, timeout time.Duration) bool {
	sent := time.Now()
	// gRPC can report the caller's deadline before ctx does, which would look like a silent member.
	probing, stop := context.WithTimeout(context.WithoutCancel(ctx), timeout)
	defer stop()
	if conn.probeAnyMember(probing) == nil || ctx.Err() != nil {
		return false
	}

	if conn.inUse.Err() == nil {
		r.doubtIfChosenBefore(sent)
	}
	winner, err := r.connect(ctx)
	if err != nil {
		return false
	}
	winner.release()
	return winner != conn
}

// NewStream opens a stream, whose connection stays open until ctx ends.
func (r *router) NewStream(ctx context.Context, desc *grpc.StreamDesc, method string, options ...grpc.CallOption) (grpc.ClientStream, error) {
	conn, err := r.connect(ctx)
	if err != nil {
		return nil, err
	}
	context.AfterFunc(ctx, conn.release)
	return conn.NewStream(ctx, desc, method, options...)
}

// connect returns the current connection, after a search if there is none. The caller must release it.
func (r *router) connect(ctx context.Context) (*connection, error) {
	began := time.Now()
	for r.client.Ctx().Err() == nil {
		conn, running := r.currentOrSearch()
		if conn != nil {
			return conn, nil
		}
		select {
		case <-running.ctx.Done():
		case <-running.nextDial.C:
			if err := r.startDial(running, schedulingDelay()); err != nil {
				return nil, err
			}
			r.waits.warnIfDue(began, "conclave: cannot connect to any member; retrying", r.failureOf(running))
		case <-ctx.Done():
			return nil, status.Errorf(codes.Unavailable, "conclave: no member responded in time: %v", r.failureOf(running))
		}
	}
	return nil, status.Error(codes.Canceled, "conclave: the client is closed")
}

func (r *router) failureOf(running *search) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	return running.failure
}

func (r *router) currentOrSearch() (*connection, *search) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.current != nil && !slices.Contains(r.client.Endpoints(), r.current.target.endpoint) {
		// SetEndpoints has removed it.
		r.current.leave()
	}
	if r.current != nil && r.current.inUse.Err() == nil && r.current.retain() {
		return r.current, nil
	}
	r.ensureSearch()
	return nil, r.search
}

func (r *router) ensureSearch() {
	if r.search == nil {
		r.search = &search{fastFrom: time.Now().Add(patience), nextDial: time.NewTimer(0), failure: errors.New("no connection was answered")}
		r.search.ctx, r.search.end = context.WithCancel(r.client.Ctx())
	}
}

// doubtIfChosenBefore makes the current connection compete in a fast search, unless it has won one since moment.
func (r *router) doubtIfChosenBefore(moment time.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()
	isInUse := r.current != nil && r.current.inUse.Err() == nil
	if isInUse && !r.current.chosen.Before(moment) {
		return
	}

	r.ensureSearch()
	if now := time.Now(); now.Before(r.search.fastFrom) {
		r.search.fastFrom = now
		r.search.nextDial.Reset(0)
	}
	if isInUse {
		go r.compete(r.search, r.current)
		r.search.pending++
		r.current = nil
	}
}

// leaveIfChosenBefore leaves the current connection if it may lead to a member that failed after moment.
func (r *router) leaveIfChosenBefore(moment time.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.current != nil && r.current.chosen.Before(moment) {
		r.current.leave()
	}
}

// schedulingDelay measures how long a goroutine of this process waits for a CPU.
func schedulingDelay() time.Duration {
	yielded := time.Now()
	runtime.Gosched()
	return time.Since(yielded)
}

// startDial fails only if the client's settings are unusable.
func (r *router) startDial(running *search, stepDelay time.Duration) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.search != running {
		return nil
	}
	// If this process is too busy to have finished the last dial, another would only slow that one down.
	expected := min(stepsPerDial*stepDelay, maxDialInterval)
	if remaining := expected - time.Since(running.lastDial); running.pending > 0 && remaining > 0 {
		running.nextDial.Reset(remaining)
		return nil
	}

	endpoints := r.client.Endpoints()
	// A list usually names each member, so its second round finds no new one.
	mayFindAnother := len(endpoints) == 1 || running.dials+1 < len(endpoints)
	if elapsed := time.Since(running.fastFrom); mayFindAnother && elapsed >= 0 && elapsed < fastSearch {
		running.nextDial.Reset(dialInterval)
	} else {
		// Overloaded members recover only if the dials thin out.
		running.nextDial.Reset(min(max(elapsed/4, slowDialInterval), maxDialInterval))
	}

	if len(endpoints) == 0 {
		return clientv3.ErrNoAvailableEndpoints
	}
	settings, err := configOf(r.client)
	if err != nil {
		return err
	}
	next := target{parent: r.client, settings: settings, names: &r.names, endpoint: endpoints[r.turn%len(endpoints)], turn: r.turn, lap: r.turn / len(endpoints)}
	dialed, err := next.dialMain()
	if err != nil {
		return err
	}
	go r.compete(running, newConnection(next, dialed, &r.login, r.balancer))
	r.turn++
	running.dials++
	running.pending++
	running.lastDial = time.Now()
	return nil
}

// compete makes the candidate current if it is the first to pass its probe.
func (r *router) compete(running *search, candidate *connection) {
	ctx, cancel := context.WithTimeout(running.ctx, dialTimeout)
	defer cancel()
	err := candidate.awaitLeader(ctx)

	r.mu.Lock()
	defer r.mu.Unlock()
	running.pending--
	switch {
	case r.search != running:
		candidate.leave()
	case err != nil:
		candidate.leave()
		running.failure = fmt.Errorf("%s: %w", candidate.target.endpoint, err)
		// Try each endpoint twice without a pause, since a name often has an IPv6 and an IPv4 address.
		if running.dials < 2*len(r.client.Endpoints()) {
			running.nextDial.Reset(0)
		} else if time.Since(running.fastFrom) < fastSearch {
			running.nextDial.Reset(dialInterval - time.Since(running.lastDial))
		} else if ctx.Err() == nil {
			running.nextDial.Reset(slowDialInterval - time.Since(running.lastDial))
		}
	default:
		if candidate.chosen.IsZero() {
			go candidate.monitor()
			r.names.prefetch(r.client.Endpoints())
		}
		candidate.chosen = time.Now()
		r.current = candidate
		// The next search starts at any other endpoint. With a fixed order, a rolling restart would herd all clients.
		r.turn = candidate.target.turn + 1 + rand.IntN(max(1, len(r.client.Endpoints())-1))
		r.search = nil
		running.end()
	}
}
