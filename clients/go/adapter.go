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

const auditInterval = time.Second

// adapter stands in for LockSession/Run on members of version 0.1.0, as docs/clients/protocol.md describes.
// Heartbeats go straight to a Hold stream. All other work is a task, and tasks run one at a time.
type adapter struct {
	*stream
	conn    *grpc.ClientConn
	tasks   *queue[func() error]
	session atomic.Int64

	lastPlace uint64
	hasLocked bool
	keys      map[uint64]string
	waiting   map[uint64]context.CancelFunc
}

// adapt serves a stream's requests until it fails.
func adapt(on *stream, conn *grpc.ClientConn, hasLocked bool) error {
	a := &adapter{
		stream: on, conn: conn, tasks: newQueue[func() error](), hasLocked: hasLocked,
		keys: map[uint64]string{}, waiting: map[uint64]context.CancelFunc{},
	}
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

// resume takes StartSession and the resumed entries from the stream.
func (a *adapter) resume() (*pb.Open, error) {
	first, ok := a.requests.pop(a.ctx)
	if !ok {
		return nil, a.ctx.Err()
	}
	start := first.GetStart()
	a.session.Store(start.Open.Session)
	a.lastPlace = start.Open.Stream << 32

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
	return start.Open, a.audit()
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

	go func() {
		defer cancel()
		response, err := pb.NewLockClient(a.conn).Acquire(ctx, request)
		a.tasks.push(func() error { return a.finish(entry.Id, response, err) })
	}()
}

func (a *adapter) finish(id uint64, response *pb.AcquireResponse, err error) error {
	if a.waiting[id] == nil {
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

// audit reports held keys that are gone, deletes lock keys that no acquisition owns, and schedules the next audit.
func (a *adapter) audit() error {
	defer time.AfterFunc(auditInterval, func() { a.tasks.push(a.audit) })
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
		}
	}
	return nil
}

// isLockKey reports whether this stream or an earlier one created the key.
func (a *adapter) isLockKey(key string) bool {
	parent, last := path.Split(key)
	place, err := strconv.ParseUint(last, 16, 64)
	return err == nil && place >= 1<<32 && place <= a.lastPlace && strings.HasSuffix(parent, fmt.Sprintf("/%x/", a.session.Load()))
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
