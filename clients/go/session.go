// Package conclave adds Conclave's sessions, fenced locks, elections and service
// registration to etcd's Go client, whose endpoints, TLS settings and login it uses.
package conclave

import (
	"cmp"
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	pb "github.com/conclave-dev/conclave/clients/go/conclavev1"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

var (
	// ErrLost means that a session has ended or that a lock may have passed to another client.
	ErrLost = errors.New("conclave: the session or lock was lost")
	// ErrHeld is returned by TryLock when it would have to wait.
	ErrHeld = errors.New("conclave: the lock is held by another client")
)

const (
	attemptTimeout = 2 * time.Second
	retryPause     = 100 * time.Millisecond
	checkInterval  = 500 * time.Millisecond
)

// Options set how soon a session ends after its process fails.
type Options struct {
	// TTL applies when the process falls silent. The default is 10 s.
	TTL time.Duration
	// Grace applies when its connection closes. It is also the longest outage
	// that a lock survives. The default is half of TTL.
	Grace time.Duration
}

// Session is a lease that is kept alive in the background. It is safe for concurrent use.
type Session struct {
	client  *clientv3.Client
	options Options
	id      int64
	ctx     context.Context
	end     context.CancelCauseFunc
	places  atomic.Uint64

	mu        sync.Mutex
	safeUntil time.Time
	retired   []retiredKey

	// Used by one goroutine at a time.
	streams uint64
	heard   time.Time
}

type stream struct {
	pb.Session_HoldClient
	cancel context.CancelFunc
}

// NewSession opens a session. ctx limits only the opening; call Close to end the session.
func NewSession(ctx context.Context, client *clientv3.Client, options Options) (*Session, error) {
	options.TTL = cmp.Or(options.TTL, 10*time.Second)
	options.Grace = cmp.Or(options.Grace, options.TTL/2)
	s := &Session{client: client, options: options}
	s.ctx, s.end = context.WithCancelCause(client.Ctx())
	first, err := retry(ctx, s.open)
	if err != nil {
		s.end(err)
		return nil, err
	}
	go s.keep(first)
	go s.sweep()
	return s, nil
}

// Lease returns the session's lease, for clientv3.WithLease.
func (s *Session) Lease() clientv3.LeaseID { return clientv3.LeaseID(s.id) }

// Done is closed when the session has ended.
func (s *Session) Done() <-chan struct{} { return s.ctx.Done() }

// Close ends the session and releases its locks. If it fails, the session expires instead.
func (s *Session) Close() error {
	s.end(ErrLost)
	ctx, cancel := context.WithTimeout(s.client.Ctx(), 2*attemptTimeout)
	defer cancel()
	_, err := retry(ctx, func(ctx context.Context) (*clientv3.LeaseRevokeResponse, error) {
		return s.client.Revoke(ctx, s.Lease())
	})
	if code(err) == codes.NotFound {
		return nil
	}
	return err
}

// safeFor returns the time for which the session cannot expire.
func (s *Session) safeFor() time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	return time.Until(s.safeUntil)
}

func (s *Session) open(attempt context.Context) (stream, error) {
	ctx, cancel := context.WithCancel(clientv3.WithRequireLeader(s.ctx))
	defer context.AfterFunc(attempt, cancel)()
	hold, err := pb.NewSessionClient(s.client.ActiveConnection()).Hold(ctx)
	opened := stream{hold, cancel}
	if err == nil {
		s.streams++
		err = s.exchange(opened, &pb.HoldRequest{Request: &pb.HoldRequest_Open{Open: &pb.Open{
			Session: s.id, Stream: s.streams, TtlMs: s.options.TTL.Milliseconds(), GraceMs: s.options.Grace.Milliseconds(),
		}}})
	}
	if err != nil {
		cancel()
	}
	return opened, err
}

// exchange sends one request and records the promise in its response.
func (s *Session) exchange(on stream, request *pb.HoldRequest) error {
	sent := time.Now()
	// If Send fails, Recv returns the cause.
	_ = on.Send(request)
	response, err := on.Recv()
	if err != nil {
		return err
	}
	if response.Ended {
		s.end(ErrLost)
		return ErrLost
	}
	if s.id == 0 {
		s.id = response.Session
	}
	s.heard = sent
	s.mu.Lock()
	defer s.mu.Unlock()
	if until := sent.Add(time.Duration(response.SafeMs) * time.Millisecond); until.After(s.safeUntil) {
		s.safeUntil = until
	}
	return nil
}

func (s *Session) keep(current stream) {
	defer s.end(ErrLost)
	interval := s.options.Grace / 4
	for beat := uint64(1); pause(s.ctx, interval); beat++ {
		timeout := time.AfterFunc(interval, current.cancel)
		err := s.exchange(current, &pb.HoldRequest{Request: &pb.HoldRequest_Beat{Beat: &pb.Beat{Number: beat}}})
		timeout.Stop()
		for err != nil {
			current.cancel()
			if time.Since(s.heard) > s.options.TTL || !pause(s.ctx, min(retryPause, interval/4)) {
				return
			}
			ctx, cancel := context.WithTimeout(s.ctx, interval)
			current, err = s.open(ctx)
			cancel()
		}
	}
}

// retry repeats an idempotent call. etcd's client sends each attempt to the next member.
func retry[T any](ctx context.Context, call func(context.Context) (T, error)) (T, error) {
	for wait := retryPause; ; wait = min(2*wait, time.Second) {
		attempt, cancel := context.WithTimeout(ctx, attemptTimeout)
		result, err := call(attempt)
		timedOut := attempt.Err() != nil
		cancel()
		if err == nil || !(timedOut || transient(err)) {
			return result, err
		}
		if !pause(ctx, wait) {
			return result, errors.Join(context.Cause(ctx), err)
		}
	}
}

func code(err error) codes.Code {
	if etcd, ok := errors.AsType[rpctypes.EtcdError](err); ok {
		return etcd.Code()
	}
	return status.Code(err)
}

func transient(err error) bool {
	return code(err) == codes.Unavailable || code(err) == codes.DeadlineExceeded ||
		rpctypes.ErrorDesc(err) == rpctypes.ErrTooManyRequests.Error()
}

// pause returns false if ctx ends first.
func pause(ctx context.Context, duration time.Duration) bool {
	select {
	case <-ctx.Done():
		return false
	case <-time.After(duration):
		return true
	}
}
