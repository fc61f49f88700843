package conclave

import (
	"context"
	"errors"
	"strings"

	pb "github.com/conclave-dev/conclave/clients/go/conclavev1"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// Lock is a held lock, or the leadership of an election. Call Unlock even after it was lost.
type Lock struct {
	// Key represents the lock in the store, as the session's client sees it.
	Key string
	// Token is the fencing token. Every later holder has a higher one.
	Token int64

	ctx            context.Context
	session        *Session
	entry          *acquisition
	keyInNamespace string
}

// Lock waits for the mutex name. If ctx ends first, it leaves the queue.
func (s *Session) Lock(ctx context.Context, name string) (*Lock, error) {
	return s.acquire(ctx, name, &pb.AcquireLock{})
}

// TryLock is like Lock, but returns ErrHeld instead of waiting.
func (s *Session) TryLock(ctx context.Context, name string) (*Lock, error) {
	return s.acquire(ctx, name, &pb.AcquireLock{NoWait: true})
}

// Campaign waits until this session leads the election name. Observers read value. Unlock resigns.
func (s *Session) Campaign(ctx context.Context, name, value string) (*Lock, error) {
	return s.acquire(ctx, name, &pb.AcquireLock{Value: []byte(value)})
}

// Context is cancelled when the lock is released, by Unlock or by force, and before it can expire.
// Its Err and Done methods consult the clock, so they are right even just after a pause of the process.
func (l *Lock) Context() context.Context { return l.ctx }

// Fence returns a condition for a transaction of the session's client that must commit only while the lock is held.
// The package cannot see that transaction's outcome, so this lock then gets no early handover.
func (l *Lock) Fence() clientv3.Cmp {
	if !l.session.table.beginWrite(l.entry) {
		// The key can outlast an early handover, so this condition is never true.
		return clientv3.Compare(clientv3.CreateRevision(l.Key), "<", 0)
	}
	return clientv3.Compare(clientv3.CreateRevision(l.Key), "=", l.Token)
}

// Write applies puts and deletes in one transaction if the lock is still held, and otherwise returns ErrLost.
// It retries until ctx ends, and applies them at most once.
func (l *Lock) Write(ctx context.Context, ops ...clientv3.Op) error {
	for _, op := range ops {
		if !op.IsPut() && !op.IsDelete() {
			return errors.New("conclave: Write takes only puts and deletes; use Fence in a transaction")
		}
	}
	if l.Context().Err() != nil || !l.session.table.beginWrite(l.entry) {
		return ErrLost
	}

	fence := clientv3.Compare(clientv3.CreateRevision(l.keyInNamespace), "=", l.Token)
	isHeld, err := commit(ctx, l.session.keys.kv, []clientv3.Cmp{fence}, ops...)
	if err != nil {
		// Even a refusal resolves nothing: it may answer a retry, while the first attempt is still on its way.
		return err
	}
	l.session.table.resolveWrite(l.entry)
	if !isHeld {
		return ErrLost
	}
	return nil
}

// Unlock releases the lock, even if ctx has ended. ctx limits only the wait for the confirmation,
// which Options.EarlyRelease omits.
func (l *Lock) Unlock(ctx context.Context) error {
	l.session.table.release(l.entry)
	if l.session.options.EarlyRelease && l.session.ctx.Err() == nil {
		return nil
	}
	select {
	case <-l.entry.gone:
		return nil
	case <-l.session.Done():
		if denied(context.Cause(l.session.failure)) {
			return l.session.Err()
		}
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

func (s *Session) acquire(ctx context.Context, name string, request *pb.AcquireLock) (*Lock, error) {
	if name == "" {
		return nil, status.Error(codes.InvalidArgument, "conclave: a lock needs a name")
	}
	request.Name = []byte(s.keys.prefix + name)
	for ctx.Err() == nil {
		entry, err := s.table.acquire(request)
		if err != nil {
			return nil, err
		}
		lock, err := s.awaitGrant(ctx, entry)
		if err == nil {
			return lock, nil
		}

		s.table.release(entry)
		if !transient(err) {
			return nil, err
		}
		pause(ctx, retryPause)
	}
	return nil, context.Cause(ctx)
}

func (s *Session) awaitGrant(ctx context.Context, entry *acquisition) (*Lock, error) {
	select {
	case <-ctx.Done():
		return nil, context.Cause(ctx)
	case <-s.table.handover.Done():
		return nil, ErrHandover
	case <-entry.ctx.Done():
		if s.ctx.Err() != nil {
			return nil, ErrLost
		}
		return nil, context.Cause(entry.ctx)
	case held := <-entry.granted:
		lookup, cancel := context.WithCancel(ctx)
		defer cancel()
		defer context.AfterFunc(entry.ctx, cancel)()
		key, err := s.keys.clientKey(lookup, string(held.Key))
		holding := &holderContext{Context: entry.ctx, cancel: entry.stop, table: s.table, entry: entry}
		if holding.Err() != nil {
			return nil, ErrLost
		}
		if err != nil {
			return nil, err
		}
		inNamespace := strings.TrimPrefix(string(held.Key), s.keys.prefix)
		return &Lock{Key: key, Token: held.Token, ctx: holding, session: s, entry: entry, keyInNamespace: inNamespace}, nil
	}
}
