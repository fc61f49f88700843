package conclave

import (
	"cmp"
	"context"
	"maps"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	pb "github.com/conclave-dev/conclave/clients/go/conclavev1"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

// eventBytes is the size of the last event in a resumed request, beside a second copy of the name.
const eventBytes = 128

// acquisition is one wait for a lock, and the time for which it is then held.
type acquisition struct {
	// ctx ends when the acquisition fails, is released or stops being protected.
	ctx     context.Context
	stop    context.CancelCauseFunc
	granted chan *pb.LockEvent
	// gone is closed when the acquisition no longer has a key in the store.
	gone chan struct{}

	// Guarded by the table's mutex.
	request    *pb.AcquireLock
	isGranted  bool
	isReleased bool
	// unresolvedWrites counts the fenced writes whose outcome is unknown.
	unresolvedWrites int
	// writesCompleted is the release's promise that no fenced write can still be applied. The member may then grant
	// the lock to the next waiter while this key still exists.
	writesCompleted bool
}

// lockTable has the locks that a session holds or waits for. No method waits for the network.
//
// acquire and release queue requests on the session's current stream, which passes the member's events to handle.
// When the session replaces a failed stream, attach sends the whole table again. Each request then carries its latest
// event (request.Last), so that the acquisition keeps its key.
//
// The response to a heartbeat promises that the session will not expire before safeUntil. Until then, its locks are
// protected. If that time passes without a new promise, they are unprotected, and the holders are cancelled
// by a timer or by their next check.
type lockTable struct {
	session context.Context
	clock   *clock
	// earlyHandover is set before the first acquisition.
	earlyHandover bool
	// Both are instants, and change under the mutex. From lateFrom on, the next promise should have arrived.
	safeUntil atomic.Int64
	lateFrom  atomic.Int64
	// requested is notified of each new acquisition.
	requested chan struct{}
	// handover ends when an administrator asks the acquisition of Lead to leave. Lead then closes the session.
	handover      context.Context
	beginHandover context.CancelFunc

	mu sync.Mutex
	// A released acquisition stays until the member confirms that.
	entries         map[uint64]*acquisition
	lastID          uint64
	stream          *stream
	maxRequestBytes int
	firstGrant      sync.Once
	protectionEnd   *time.Timer
}

func newLockTable(session context.Context) *lockTable {
	t := &lockTable{session: session, clock: systemClock, requested: make(chan struct{}, 1), entries: map[uint64]*acquisition{}}
	t.handover, t.beginHandover = context.WithCancel(context.Background())
	t.protectionEnd = time.AfterFunc(time.Hour, t.stopIfUnprotected)
	t.protectionEnd.Stop()
	return t
}

func (t *lockTable) size() int {
	t.mu.Lock()
	defer t.mu.Unlock()
	return len(t.entries)
}

func (t *lockTable) acquire(request *pb.AcquireLock) (*acquisition, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.session.Err() != nil {
		return nil, ErrLost
	}
	if t.maxRequestBytes > 0 && proto.Size(request)+len(request.Name)+eventBytes > t.maxRequestBytes {
		return nil, rpctypes.ErrGRPCRequestTooLarge
	}

	entry := &acquisition{request: proto.CloneOf(request), granted: make(chan *pb.LockEvent, 1), gone: make(chan struct{})}
	entry.ctx, entry.stop = context.WithCancelCause(t.session)
	t.lastID++
	entry.request.Id = t.lastID
	t.entries[t.lastID] = entry
	t.send(entry)
	notify(t.requested)
	return entry, nil
}

func (t *lockTable) release(entry *acquisition) {
	t.mu.Lock()
	defer t.mu.Unlock()
	entry.stop(nil)
	if !entry.isReleased && t.entries[entry.request.Id] != nil {
		entry.isReleased = true
		entry.writesCompleted = t.earlyHandover && entry.unresolvedWrites == 0
		t.send(entry)
	}
}

// beginWrite counts a fenced write as unresolved. It returns false if the release has promised that none will follow.
func (t *lockTable) beginWrite(entry *acquisition) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	entry.unresolvedWrites++
	return !entry.writesCompleted
}

func (t *lockTable) resolveWrite(entry *acquisition) {
	t.mu.Lock()
	defer t.mu.Unlock()
	entry.unresolvedWrites--
}

// attach resumes on a stream, and ignores all earlier ones from now on.
func (t *lockTable) attach(on *stream, start *pb.StartSession) {
	t.mu.Lock()
	defer t.mu.Unlock()
	var wanted, released []*acquisition
	for _, id := range slices.Sorted(maps.Keys(t.entries)) {
		entry := t.entries[id]
		if entry.isReleased {
			released = append(released, entry)
		} else {
			wanted = append(wanted, entry)
		}
	}

	if start.Open.Session == 0 {
		// A promise on an earlier stream was for another lease.
		t.safeUntil.Store(0)
	}
	t.stream = on
	start.Resumed = uint32(len(wanted))
	on.requests.push(&pb.LockSessionRequest{Request: &pb.LockSessionRequest_Start{Start: start}})
	for _, entry := range append(wanted, released...) {
		t.send(entry)
	}
}

func (t *lockTable) handle(from *stream, response *pb.LockSessionResponse) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if from != t.stream {
		return
	}
	t.maxRequestBytes = cmp.Or(int(response.MaxRequestBytes), t.maxRequestBytes)
	for _, event := range response.Events {
		if entry := t.entries[event.Id]; entry != nil {
			t.apply(entry, event)
		}
	}
	if response.Leave != nil && t.isMeantForEntry(response.Leave) {
		t.beginHandover()
	}
	if response.Status != nil && !response.Status.Ended {
		t.applyPromise(instant(from.askedAt.Load()), response.Status.SafeMs)
	}
}

func (t *lockTable) isProtected() bool { return t.clock.now() < instant(t.safeUntil.Load()) }

// yieldToLateHeartbeat gives up the caller's time slice while a heartbeat is late. Go has no priorities, so under
// a CPU limit, the heartbeat would otherwise wait for a full slice of every busy goroutine at each hand-off.
func (t *lockTable) yieldToLateHeartbeat() {
	if t.clock.now() > instant(t.lateFrom.Load()) && t.isProtected() {
		runtime.Gosched()
	}
}

// extend records a promise that came on another session's stream. It returns false if the session has
// unprotected locks. Protection returns only by its own stream, where the loss of a lock comes before the status.
func (t *lockTable) extend(askedAt instant, safeMs int64) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if len(t.entries) > 0 && !t.isProtected() {
		return false
	}
	t.applyPromise(askedAt, safeMs)
	return true
}

// stopIfUnprotected stops all holders if the session can have expired. Otherwise it sets the timer, which a suspend delays.
func (t *lockTable) stopIfUnprotected() {
	t.mu.Lock()
	defer t.mu.Unlock()
	if remaining := t.clock.until(instant(t.safeUntil.Load())); remaining > 0 {
		t.protectionEnd.Reset(remaining)
		return
	}
	for _, entry := range t.entries {
		if entry.isGranted {
			entry.stop(ErrLost)
		}
	}
}

// The remaining methods need the mutex.

// isMeantForEntry is false if the request was meant for a waiter that has since been granted the lock.
func (t *lockTable) isMeantForEntry(leave *pb.LeaveRequest) bool {
	entry := t.entries[leave.Id]
	return entry != nil && entry.request.CanHandOver && entry.request.Last.GetState() == leave.State
}

// applyPromise extends the protection, and grants the locks that waited for it.
func (t *lockTable) applyPromise(askedAt instant, safeMs int64) {
	promised := time.Duration(safeMs) * time.Millisecond
	safeUntil := askedAt.add(promised)
	if safeUntil <= instant(t.safeUntil.Load()) {
		return
	}

	t.safeUntil.Store(int64(safeUntil))
	t.lateFrom.Store(int64(askedAt.add(promised / 3)))
	if len(t.entries) == 0 {
		return
	}

	t.protectionEnd.Reset(t.clock.until(safeUntil))
	for _, entry := range t.entries {
		t.grant(entry)
	}
}

func (t *lockTable) send(entry *acquisition) {
	request := &pb.LockSessionRequest{}
	if entry.isReleased {
		release := &pb.ReleaseLock{Id: entry.request.Id, WritesCompleted: entry.writesCompleted}
		request.Request = &pb.LockSessionRequest_Release{Release: release}
	} else {
		request.Request = &pb.LockSessionRequest_Acquire{Acquire: proto.CloneOf(entry.request)}
	}
	t.stream.requests.push(request)
}

// grant gives a lock that the member has granted to the waiting caller.
func (t *lockTable) grant(entry *acquisition) {
	// After an outage, the grant can arrive while the session is not protected. applyPromise then calls this again.
	if !entry.isGranted && entry.request.Last.GetState() == pb.LockEvent_HELD && t.isProtected() {
		t.firstGrant.Do(func() {
			t.clock.subscribe(t)
			context.AfterFunc(t.session, func() { t.clock.unsubscribe(t) })
		})
		// A table without locks sets no timer.
		t.protectionEnd.Reset(t.clock.until(instant(t.safeUntil.Load())))
		entry.isGranted = true
		entry.granted <- entry.request.Last
	}
}

func (t *lockTable) apply(entry *acquisition, event *pb.LockEvent) {
	switch {
	case event.State == pb.LockEvent_WAITING || event.State == pb.LockEvent_HELD:
		entry.request.Last = event
		t.grant(entry)
		return
	case event.State == pb.LockEvent_BUSY:
		entry.stop(ErrHeld)
	case event.State == pb.LockEvent_REJECTED && !entry.isGranted:
		entry.stop(status.Error(codes.Code(event.Code), event.Message))
	default:
		entry.stop(ErrLost)
	}
	delete(t.entries, event.Id)
	close(entry.gone)
}
