// Package conclave adds Conclave's sessions, fenced locks, elections and service
// registration to etcd's Go client, whose endpoints, TLS settings and login it uses.
package conclave

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	pb "github.com/conclave-dev/conclave/clients/go/conclavev1"
	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

var (
	// ErrLost means that a session has ended or that a lock may have passed to another client.
	ErrLost = errors.New("conclave: the session or lock was lost")
	// ErrHeld is returned by TryLock when it would have to wait.
	ErrHeld = errors.New("conclave: the lock is held by another client")
	// ErrHandover is the cause of the context of Lead's work when an administrator hands the leadership over.
	ErrHandover = errors.New("conclave: the leadership is being handed over")

	errSilent     = status.Error(codes.DeadlineExceeded, "conclave: the member did not respond in time")
	errNoSessions = status.Error(codes.Unimplemented, "conclave: sessions need a Conclave server")
)

// A response may have to wait behind a message for each lock.
const allowancePerLock = 200 * time.Microsecond

// Options configure a session.
type Options struct {
	// TTL is how long the session outlives a silent process. The default is 10 s.
	TTL time.Duration
	// Grace is how long it outlives a closed connection. The default is half of TTL.
	// Locks are protected for at most this long from the last heartbeat, so choose
	// at least twice the longest outage that they must survive.
	Grace time.Duration
	// Namespace is a prefix for the session's locks, fenced writes and registrations.
	// If etcd's namespace package wraps the client, this must be the same prefix.
	Namespace string
	// EarlyRelease makes Unlock return without waiting for the commit. Another session's TryLock can then still fail,
	// and a process that exits without Close can leave the lock held for Grace.
	EarlyRelease bool
	// EarlyHandover lets the next waiter have a lock before its release is committed, if every Write has got its
	// result and Fence was never called. Do not set it if the program builds its own conditions from Key and Token.
	EarlyHandover bool
}

// Session is a lease that is kept alive in the background. It is safe for concurrent use.
type Session struct {
	router  *router
	options Options
	keys    *keyspace
	table   *lockTable
	id      int64
	// end cancels both contexts. The contexts of locks derive from ctx, and callers compare their cause with ErrLost,
	// so the cause of ctx is exactly ErrLost unless the client was closed. The cause of failure is the actual reason.
	ctx     context.Context
	failure context.Context
	end     func(cause error)

	// Used by NewSession, and afterwards only by the goroutine that runs keep.
	streams   uint64    // the number of the latest stream
	lastHeard time.Time // when the last request that got a status was sent
	hasTurn   bool      // whether it counts towards maxResuming
}

// NewSession opens a session. ctx limits only the opening; call Close to end the session.
func NewSession(ctx context.Context, client *clientv3.Client, options Options) (*Session, error) {
	options.TTL = cmp.Or(options.TTL, 10*time.Second)
	options.Grace = cmp.Or(options.Grace, options.TTL/2)
	if options.TTL < time.Second || options.TTL > 24*time.Hour || options.Grace < 100*time.Millisecond || options.Grace > options.TTL {
		return nil, status.Error(codes.InvalidArgument, "conclave: TTL must be 1 s to 24 h, and Grace 100 ms to TTL")
	}

	// Applications read the state of the client's connection, which would otherwise stay idle beside a live session.
	client.ActiveConnection().Connect()

	alive, cancel := context.WithCancelCause(client.Ctx())
	failure, fail := context.WithCancelCause(client.Ctx())
	s := &Session{
		router:  routerOf(client),
		options: options,
		keys:    newKeyspace(client, options.Namespace),
		table:   newLockTable(alive),
		ctx:     alive,
		failure: failure,
		end:     func(cause error) { fail(cause); cancel(ErrLost) },
	}
	s.table.clock = s.router.clock
	s.table.earlyHandover = options.EarlyHandover
	first, err := s.openFirst(ctx)
	if err != nil {
		s.end(err)
		return nil, err
	}
	go func() { s.end(s.keep(first)) }()
	return s, nil
}

// Lease returns the session's lease, for clientv3.WithLease.
func (s *Session) Lease() clientv3.LeaseID { return clientv3.LeaseID(s.id) }

// Done is closed when the session has ended. Its locks are lost earlier, so a holder must use Lock.Context.
func (s *Session) Done() <-chan struct{} { return s.ctx.Done() }

// Err returns nil until the session has ended, and then an error that wraps ErrLost and names the cause.
func (s *Session) Err() error {
	cause := context.Cause(s.failure)
	if cause == nil || cause == ErrLost {
		return cause
	}
	return fmt.Errorf("%w: %w", ErrLost, cause)
}

// Close ends the session and releases its locks. If it fails, the session expires instead.
func (s *Session) Close() error {
	s.end(ErrLost)
	ctx, cancel := context.WithTimeout(s.router.client.Ctx(), 2*attemptTimeout)
	defer cancel()
	if s.table.handover.Err() != nil {
		// The timeline shows this reason. A constant message cannot fail to encode.
		reason, _ := proto.Marshal(&pb.EndReason{Kind: &pb.EndReason_HandedOver{HandedOver: true}})
		ctx = metadata.AppendToOutgoingContext(ctx, "conclave-end-reason-bin", string(reason))
	}

	_, err := retry(ctx, func(ctx context.Context) (*etcdserverpb.LeaseRevokeResponse, error) {
		return etcdserverpb.NewLeaseClient(s.router).LeaseRevoke(ctx, &etcdserverpb.LeaseRevokeRequest{ID: s.id})
	})
	if code(err) == codes.NotFound {
		return nil
	}
	return rpctypes.Error(err)
}

var thisProcess = sync.OnceValue(func() *pb.ClientProcess {
	// Both are only for display, and are empty if unknown.
	host, _ := os.Hostname()
	path, _ := os.Executable()
	_, program := filepath.Split(path)
	return &pb.ClientProcess{Host: strings.ToValidUTF8(host, "?"), Pid: uint32(os.Getpid()), Program: strings.ToValidUTF8(program, "?")}
})

// openFirst creates the session. If a member has no room for it, each of the others gets a turn.
func (s *Session) openFirst(ctx context.Context) (*stream, error) {
	untried := max(len(s.router.client.Endpoints()), minMembersToTry) - 1
	return retry(ctx, func(ctx context.Context) (opened *stream, err error) {
		for hasMoved := true; hasMoved; {
			hasMoved = false
			err = s.router.attempt(ctx, callOverdue, func(attempt context.Context, conn *connection) (err error) {
				opened, err = s.openOn(attempt, conn)
				if untried > 0 && (isMemberFull(err) || isMemberBusy(err)) {
					untried--
					hasMoved = true
					s.router.retire(conn, 0)
				}
				return err
			})
		}
		return opened, err
	})
}

// openOn starts a stream, and starts another if the member refuses a token that can be replaced.
func (s *Session) openOn(attempt context.Context, conn *connection) (*stream, error) {
	for tries := 1; ; tries++ {
		opened, err := s.startAtAnyMember(attempt, conn)
		if code(err) == codes.Unimplemented {
			err = errNoSessions
		}

		hasOtherToken := s.router.login.canClear(err) || tries == 1 && s.router.login.isFileRefused(err)
		if !hasOtherToken || tries >= maxLogins {
			conn.observe(attempt, "", err)
			return opened, err
		}
	}
}

// startAtAnyMember starts streams until one gets its status, in case a balancer sends some to a silent member.
// Only the newest stream may be used, so they cannot race.
func (s *Session) startAtAnyMember(attempt context.Context, conn *connection) (*stream, error) {
	// A slow login is no reason for another stream.
	if _, err := conn.login.token(attempt, conn); err != nil {
		return nil, err
	}
	allowance := time.Duration(s.table.size()) * allowancePerLock
	firstDelay := urgentCopyDelay
	if s.id == 0 {
		// No lock is at risk yet, and each stream can create a lease.
		firstDelay = callCopyDelay
		// The proof needs two members that respond, and a balancer may have no more.
		conn.surveyIfDue(routineSurveyAge)
	}
	// The quickest late response shows how slow the healthy members are, and the newest stream needs that time too.
	var latency atomic.Int64

	for copies := 0; ; copies++ {
		sent := time.Now()
		opened := s.start(conn)
		waiting, stop := context.WithCancel(attempt)
		go func() {
			defer stop()
			if pause(waiting, allowance+copyDelay(firstDelay, copies)) && conn.awaitBalancer(waiting) {
				pause(waiting, time.Duration(latency.Load())*3/2-time.Since(sent))
			}
		}()
		err := s.awaitStatus(waiting, opened, sent)
		stop()
		if err == nil {
			return opened, nil
		}

		// Closing it before its replacement is open could start the grace period.
		defer opened.close(nil)
		if err != errSilent || attempt.Err() != nil || opened.ctx.Err() != nil {
			return nil, err
		}
		go func() {
			select {
			case <-opened.statuses:
				took := int64(time.Since(sent))
				latency.Store(min(took, cmp.Or(latency.Load(), took)))
			case <-opened.ctx.Done():
			}
		}()
	}
}

func (s *Session) start(conn *connection) *stream {
	opened := newStream(s.ctx, s.table)
	opened.heartbeats = newParticipant(&conn.heartbeats, s.table, s.options)
	conn.retain()
	context.AfterFunc(opened.ctx, conn.release)

	s.streams++
	opened.askedAt.Store(int64(s.table.clock.now()))
	open := &pb.Open{Session: s.id, Stream: s.streams, TtlMs: s.options.TTL.Milliseconds(), GraceMs: s.options.Grace.Milliseconds()}
	s.table.attach(opened, &pb.StartSession{Open: open, Process: thisProcess()})
	go func() { opened.close(opened.run(conn)) }()
	return opened
}

// awaitStatus waits for the response to a heartbeat or to the start of a stream.
func (s *Session) awaitStatus(attempt context.Context, on *stream, sent time.Time) error {
	select {
	case <-attempt.Done():
		return errSilent
	case <-on.ctx.Done():
		return context.Cause(on.ctx)
	case response := <-on.statuses:
		if s.id == 0 {
			s.id = response.Session
		}
		s.lastHeard = sent
		return nil
	}
}

func (s *Session) responseTimeout() time.Duration {
	return min(s.options.Grace/4, attemptTimeout) + time.Duration(s.table.size())*allowancePerLock
}

// keep sends heartbeats and replaces each stream that fails, until the session ends. It returns the reason.
func (s *Session) keep(current *stream) error {
	for {
		next, err := s.resume(s.sendHeartbeats(current))
		if err != nil {
			return err
		}
		// Closing the old stream before its replacement is open would start the grace period.
		current.close(nil)
		current = next
	}
}

func (s *Session) sendHeartbeats(on *stream) error {
	on.heartbeats.join(&pb.SessionStream{Session: s.id, Stream: s.streams})
	defer on.heartbeats.catchUp(&s.lastHeard)
	defer func() { on.heartbeats.leave(s.ctx.Err() != nil || on.ctx.Err() != nil) }()

	for number := uint64(1); ; number++ {
		silentSince, ok := on.heartbeats.awaitDue(on.ctx, s.lastHeard)
		if !ok {
			return context.Cause(on.ctx)
		}
		s.router.login.renewIfDue(s.router)
		on.heartbeats.catchUp(&s.lastHeard)

		// If another stream has found the member silent, this heartbeat has only until the session's turn to resume.
		sent := time.Now()
		err := errSilent
		if silentSince.IsZero() {
			silentSince = sent
			s.sendHeartbeat(on, number, on.heartbeats.beginHeartbeat(sent))
			err = s.awaitTimelyResponse(on, sent)
		} else {
			s.sendHeartbeat(on, number, nil)
		}
		if err == errSilent {
			err = s.awaitLateResponse(on, sent, silentSince)
		}
		if err != nil {
			return err
		}
	}
}

func (s *Session) sendHeartbeat(on *stream, number uint64, others []*pb.SessionStream) {
	heartbeat := &pb.LockSessionRequest{Request: &pb.LockSessionRequest_Beat{Beat: &pb.Beat{Number: number}}, Others: others}
	padIfBusy(heartbeat)
	on.askedAt.Store(int64(s.table.clock.now()))
	on.requests.push(heartbeat)
}

func (s *Session) awaitTimelyResponse(on *stream, sent time.Time) error {
	began := on.heartbeats.waitingSince(sent)
	attempt, cancel := context.WithDeadline(s.ctx, began.Add(s.responseTimeout()))
	defer cancel()
	err := s.awaitStatus(attempt, on, sent)
	if err != errSilent || !on.heartbeats.splitLargeTeam() {
		return err
	}

	longer, stop := context.WithDeadline(s.ctx, began.Add(2*s.responseTimeout()))
	defer stop()
	return s.awaitStatus(longer, on, sent)
}

// awaitLateResponse goes on waiting, until the session has its turn to resume and the router has a connection for that.
func (s *Session) awaitLateResponse(on *stream, sent, silentSince time.Time) error {
	if s.ctx.Err() != nil {
		return errSilent
	}
	s.router.doubtIfChosenBefore(silentSince)

	searching, stop := context.WithDeadline(s.ctx, s.lastHeard.Add(s.options.TTL))
	lastHeard := s.lastHeard
	var search sync.WaitGroup
	search.Go(func() {
		defer stop()
		// The sessions that rely on this heartbeat may have locks, which must not wait for a turn.
		if !on.heartbeats.sendsForOthers() {
			s.awaitTurn(searching, lastHeard)
		}
		if conn, err := s.router.connect(searching); err == nil {
			conn.release()
		}
	})
	err := s.awaitStatus(searching, on, sent)
	stop()
	search.Wait()

	if err == nil {
		s.endTurn()
	}
	return err
}

// resume replaces a stream that failed with err.
func (s *Session) resume(err error) (*stream, error) {
	defer s.endTurn()
	if err == ErrLost || s.ctx.Err() != nil {
		return nil, err
	}
	s.router.leaveIfChosenBefore(s.lastHeard)

	// A process that was paused for a whole TTL still makes an attempt, because the cluster may have been paused too.
	ctx, cancel := context.WithTimeout(s.ctx, max(2*s.responseTimeout(), s.options.TTL-time.Since(s.lastHeard)))
	defer cancel()
	// A session that has its turn has waited already, and a pause would hold up the others.
	for s.hasTurn || pause(ctx, min(retryPause, s.options.Grace/32)) {
		s.awaitTurn(ctx, s.lastHeard)
		began := time.Now()
		var next *stream
		next, err = s.reopen(ctx)
		s.endTurn()
		switch {
		case awaitNewPassword(ctx, s.router.client, err):
		case err == nil || err == ErrLost || denied(err) || ctx.Err() != nil:
			return next, err
		case err == errTokenRefused:
			// The router has already turned to another member.
			pause(ctx, min(time.Since(s.lastHeard)/8, maxRejoinPause))
		default:
			s.router.leaveIfChosenBefore(began)
		}
	}
	return nil, err
}

// reopen makes one attempt to start another stream.
func (s *Session) reopen(ctx context.Context) (opened *stream, err error) {
	attempt, cancel := context.WithTimeoutCause(ctx, maxAttemptTimeout, errSilent)
	defer cancel()
	err = s.router.attempt(attempt, s.responseTimeout(), func(attempt context.Context, conn *connection) (err error) {
		opened, err = s.openOn(attempt, conn)
		return err
	})
	return opened, err
}
