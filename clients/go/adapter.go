package conclave

import (
	"context"
	"fmt"
	"path"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	pb "github.com/conclave-dev/conclave/clients/go/conclavev1"
	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

const (
	auditInterval = time.Second
	// The lower bits of a place count within a stream, and the others are the stream's number.
	placeBits = 32
)

// adapter stands in for LockSession/Run on members of version 0.1.0. It produces the same responses from other calls.
// Heartbeats go straight to a Hold stream. All other work is a task, and tasks run one at a time.
//
// Each Lock/Acquire call creates the key NAME/SESSION/PLACE. The place is a number that is unique within the session.
// A call that was abandoned may still arrive, and create a stray key, which belongs to no acquisition but blocks the
// lock. Once a second, an audit lists the session's keys, deletes the stray ones, and reports held keys that are gone.
// If a call has an unknown outcome, or an audit or release fails, the adapter fails as a stream does.
type adapter struct {
	*stream
	conn    grpc.ClientConnInterface
	tasks   *queue[func() error]
	session atomic.Int64

	// Once the adapter has started, only tasks use the remaining fields.
	lastPlace     uint64
	straysDeleted uint64
	// hasLocked is whether the session has ever asked for a lock. Until then, there is nothing to audit.
	hasLocked bool
	// By acquisition ID: the key of each holder and waiter, and the function that cancels each waiter's call.
	keys    map[uint64]string
	waiting map[uint64]context.CancelFunc
}

func newAdapter(on *stream, conn grpc.ClientConnInterface, hasLocked bool) *adapter {
	return &adapter{
		stream: on, conn: conn, tasks: newQueue[func() error](), hasLocked: hasLocked,
		keys: map[uint64]string{}, waiting: map[uint64]context.CancelFunc{},
	}
}

// adapt serves a stream's requests until it fails.
func adapt(on *stream, conn grpc.ClientConnInterface, hasLocked bool) error {
	a := newAdapter(on, conn, hasLocked)
	hold, err := pb.NewSessionClient(conn).Hold(a.ctx)
	if err != nil {
		return err
	}
	open, err := a.resume()
	if err != nil {
		return err
	}

	go a.dispatch(hold, open)
	go func() {
		for task, ok := a.tasks.pop(a.ctx); ok; task, ok = a.tasks.pop(a.ctx) {
			if err := task(); err != nil {
				a.close(err)
			}
		}
	}()
	return a.receive(func() (*pb.LockSessionResponse, error) {
		response, err := hold.Recv()
		a.session.CompareAndSwap(0, response.GetSession())
		return &pb.LockSessionResponse{Status: response}, err
	})
}

// resume reads the first requests of the stream: StartSession, and the acquisitions that continue from an earlier
// stream. The audits start only afterwards, because they would otherwise delete the keys of held locks as stray.
func (a *adapter) resume() (*pb.Open, error) {
	first, ok := a.requests.pop(a.ctx)
	if !ok {
		return nil, a.ctx.Err()
	}
	start := first.GetStart()
	a.session.Store(start.Open.Session)
	a.lastPlace = start.Open.Stream << placeBits

	for range start.Resumed {
		request, ok := a.requests.pop(a.ctx)
		if !ok {
			return nil, a.ctx.Err()
		}
		if entry := request.GetAcquire(); entry.Last.GetState() == pb.LockEvent_HELD {
			a.keys[entry.Id] = string(entry.Last.Key)
		} else {
			a.tasks.push(func() error { a.acquire(entry); return nil })
		}
	}
	return start.Open, a.auditPeriodically()
}

func (a *adapter) dispatch(hold pb.Session_HoldClient, open *pb.Open) {
	// If Send fails, Recv returns the cause.
	_ = hold.Send(&pb.HoldRequest{Request: &pb.HoldRequest_Open{Open: open}})
	for request, ok := a.requests.pop(a.ctx); ok; request, ok = a.requests.pop(a.ctx) {
		switch request := request.Request.(type) {
		case *pb.LockSessionRequest_Beat:
			_ = hold.Send(&pb.HoldRequest{Request: &pb.HoldRequest_Beat{Beat: request.Beat}})
		case *pb.LockSessionRequest_Acquire:
			a.tasks.push(func() error { a.acquire(request.Acquire); return nil })
		case *pb.LockSessionRequest_Release:
			a.tasks.push(func() error { return a.release(request.Release.Id) })
		}
	}
}

func (a *adapter) acquire(entry *pb.AcquireLock) {
	a.hasLocked = true
	a.lastPlace++
	request := &pb.AcquireRequest{Name: entry.Name, Session: a.session.Load(), Place: a.lastPlace, Value: entry.Value, Now: entry.NoWait}
	ctx, cancel := context.WithCancel(a.ctx)
	a.keys[entry.Id] = fmt.Sprintf("%s/%x/%x", request.Name, request.Session, request.Place)
	a.waiting[entry.Id] = cancel
	straysBefore := a.straysDeleted

	go func() {
		defer cancel()
		response, err := pb.NewLockClient(a.conn).Acquire(ctx, request)
		a.tasks.push(func() error { return a.finish(entry, straysBefore, response, err) })
	}()
}

// finish reports the outcome of an Acquire call. straysBefore is the value of straysDeleted when the call began.
func (a *adapter) finish(entry *pb.AcquireLock, straysBefore uint64, response *pb.AcquireResponse, err error) error {
	id := entry.Id
	if a.waiting[id] == nil {
		// The acquisition was released during the call.
		return nil
	}
	delete(a.waiting, id)

	event := &pb.LockEvent{Id: id, Code: int32(code(err)), Message: status.Convert(err).Message()}
	switch code(err) {
	case codes.OK:
		a.report(&pb.LockEvent{Id: id, State: pb.LockEvent_HELD, Key: response.Key, Token: response.Token})
		return nil
	case codes.Unavailable, codes.DeadlineExceeded, codes.Canceled, codes.Unauthenticated:
		return err
	case codes.FailedPrecondition:
		event.State = pb.LockEvent_BUSY
	case codes.NotFound:
		event.State = pb.LockEvent_LOST
	default:
		event.State = pb.LockEvent_REJECTED
	}
	delete(a.keys, id)

	if event.State == pb.LockEvent_BUSY {
		// The lock may have been blocked only by a stray key. Try again if any such key was deleted since the call
		// began, whether by this audit or by a periodic one that ran first.
		if err := a.audit(); err != nil {
			return err
		}
		if a.straysDeleted > straysBefore {
			a.acquire(entry)
			return nil
		}
	}
	a.report(event)
	return nil
}

func (a *adapter) release(id uint64) error {
	if cancel := a.waiting[id]; cancel != nil {
		cancel()
		delete(a.waiting, id)
	}
	if key, ok := a.keys[id]; ok {
		delete(a.keys, id)
		if err := a.deleteKey(key); err != nil {
			return err
		}
	}
	a.report(&pb.LockEvent{Id: id, State: pb.LockEvent_RELEASED})
	return nil
}

// auditPeriodically runs an audit and schedules the next one.
func (a *adapter) auditPeriodically() error {
	defer time.AfterFunc(auditInterval, func() { a.tasks.push(a.auditPeriodically) })
	return a.audit()
}

// audit reports held keys that are gone, and deletes lock keys that no acquisition owns.
func (a *adapter) audit() error {
	if !a.hasLocked {
		return nil
	}
	ctx, cancel := context.WithTimeout(a.ctx, attemptTimeout)
	defer cancel()
	request := &etcdserverpb.LeaseTimeToLiveRequest{ID: a.session.Load(), Keys: true}
	lease, err := etcdserverpb.NewLeaseClient(a.conn).LeaseTimeToLive(ctx, request, grpc.MaxCallRecvMsgSize(maxResponseBytes))
	if err != nil {
		return err
	}

	stored := map[string]bool{}
	for _, key := range lease.Keys {
		stored[string(key)] = true
	}
	for id, key := range a.keys {
		if !stored[key] && a.waiting[id] == nil {
			delete(a.keys, id)
			a.report(&pb.LockEvent{Id: id, State: pb.LockEvent_LOST})
		}
		delete(stored, key)
	}
	for key := range stored {
		if a.isLockKey(key) {
			if err := a.deleteKey(key); err != nil {
				return err
			}
			a.straysDeleted++
		}
	}
	return nil
}

// isLockKey reports whether this stream or an earlier one created the key.
func (a *adapter) isLockKey(key string) bool {
	parent, last := path.Split(key)
	place, err := strconv.ParseUint(last, 16, 64)
	isUsedPlace := err == nil && place >= 1<<placeBits && place <= a.lastPlace
	return isUsedPlace && strings.HasSuffix(parent, fmt.Sprintf("/%x/", a.session.Load()))
}

func (a *adapter) deleteKey(key string) error {
	ctx, cancel := context.WithTimeout(a.ctx, attemptTimeout)
	defer cancel()
	_, err := pb.NewLockClient(a.conn).Release(ctx, &pb.ReleaseRequest{Key: []byte(key)})
	return err
}

func (a *adapter) report(event *pb.LockEvent) {
	a.table.handle(a.stream, &pb.LockSessionResponse{Events: []*pb.LockEvent{event}})
}
