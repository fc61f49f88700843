package conclave

import (
	"context"
	"fmt"
	"slices"
	"time"

	pb "github.com/conclave-dev/conclave/clients/go/conclavev1"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
)

const (
	maxRetired = 64
	retiredFor = 15 * time.Minute
)

// retiredKey must not exist, but its release failed or a delayed attempt may create it again.
type retiredKey struct {
	key   string
	since time.Time
}

// Lock is a held lock, or the leadership of an election. Call Unlock even after it was lost.
type Lock struct {
	// Key represents the lock in the store.
	Key string
	// Token is the fencing token. Every later holder has a higher one.
	Token int64

	session *Session
	ctx     context.Context
	lose    context.CancelCauseFunc
	retried bool
}

// Lock waits for the mutex name. If ctx ends first, it leaves the queue.
func (s *Session) Lock(ctx context.Context, name string) (*Lock, error) {
	return s.acquire(ctx, &pb.AcquireRequest{Name: []byte(name)})
}

// TryLock is like Lock, but returns ErrHeld instead of waiting.
func (s *Session) TryLock(ctx context.Context, name string) (*Lock, error) {
	return s.acquire(ctx, &pb.AcquireRequest{Name: []byte(name), Now: true})
}

// Campaign waits until this session leads the election name. Observers read value. Unlock resigns.
func (s *Session) Campaign(ctx context.Context, name, value string) (*Lock, error) {
	return s.acquire(ctx, &pb.AcquireRequest{Name: []byte(name), Value: []byte(value)})
}

// Leader returns the value of an election's leader, and whether there is a leader.
func Leader(ctx context.Context, client *clientv3.Client, name string) (string, bool, error) {
	found, err := get(ctx, client, name+"/", clientv3.WithFirstCreate()...)
	if err != nil || len(found.Kvs) == 0 {
		return "", false, err
	}
	return string(found.Kvs[0].Value), true, nil
}

// Context is cancelled when the lock can expire, and within about a second of a forced release.
func (l *Lock) Context() context.Context { return l.ctx }

// Fence returns a condition for a transaction that must commit only while the lock is held.
func (l *Lock) Fence() clientv3.Cmp {
	return clientv3.Compare(clientv3.CreateRevision(l.Key), "=", l.Token)
}

// Unlock releases the lock. If it fails, the session keeps trying in the background.
func (l *Lock) Unlock(ctx context.Context) error {
	l.lose(nil)
	err := l.session.release(ctx, l.Key)
	if err != nil || l.retried {
		l.session.retire(l.Key)
	}
	return err
}

func (s *Session) acquire(ctx context.Context, request *pb.AcquireRequest) (*Lock, error) {
	ctx, cancel := context.WithCancelCause(clientv3.WithRequireLeader(ctx))
	defer cancel(nil)
	defer context.AfterFunc(s.ctx, func() { cancel(ErrLost) })()
	request.Session, request.Place = s.id, s.places.Add(1)
	l := &Lock{Key: fmt.Sprintf("%s/%x/%x", request.Name, s.id, request.Place), session: s}
	err := l.wait(ctx, request)
	for err == nil && s.safeFor() <= 0 && pause(ctx, retryPause) {
		// Just after an outage, the grant can arrive before the next heartbeat.
	}
	switch {
	case ctx.Err() != nil:
		err = context.Cause(ctx)
	case code(err) == codes.FailedPrecondition && request.Now:
		err = ErrHeld
	case code(err) == codes.NotFound:
		err = ErrLost
	case err == nil:
		l.ctx, l.lose = context.WithCancelCause(s.ctx)
		go l.watchSession()
		go l.watchKey()
		return l, nil
	}
	if err != ErrHeld || l.retried {
		s.retire(l.Key)
	}
	return nil, err
}

// wait repeats the request when it fails, and when the store shows that its member should have responded.
func (l *Lock) wait(ctx context.Context, request *pb.AcquireRequest) error {
	for copies := 1; ; l.retried = true {
		attempt, cancel := context.WithCancel(ctx)
		go l.cancelIfStalled(attempt, cancel, string(request.Name))
		token, err := l.send(attempt, request, copies)
		stalled := attempt.Err() != nil
		cancel()
		l.Token = token
		if err == nil || !(stalled || transient(err)) || !pause(ctx, retryPause) {
			return err
		}
		if stalled {
			// etcd's client takes the members in turn, so after the reads that found the
			// stall, a single retry can reach the hung member every time.
			copies = max(len(l.session.client.Endpoints()), 2)
		}
	}
}

// send makes concurrent attempts, and returns the first result that needs no retry, or else the last.
func (l *Lock) send(ctx context.Context, request *pb.AcquireRequest, copies int) (int64, error) {
	type result struct {
		token int64
		err   error
	}
	results := make(chan result, copies)
	for range copies {
		go func() {
			response, err := pb.NewLockClient(l.session.client.ActiveConnection()).Acquire(ctx, request)
			results <- result{response.GetToken(), err}
		}()
	}
	last := <-results
	for ; copies > 1 && transient(last.err); copies-- {
		last = <-results
	}
	return last.token, last.err
}

func (l *Lock) cancelIfStalled(ctx context.Context, cancel context.CancelFunc, name string) {
	defer cancel()
	// Twice in a row, because the response may be on its way the first time.
	for overdue := 0; overdue < 2 && pause(ctx, attemptTimeout); {
		own, ownErr := get(ctx, l.session.client, l.Key)
		first, firstErr := get(ctx, l.session.client, name+"/", clientv3.WithFirstCreate()...)
		if ownErr == nil && firstErr == nil && (len(own.Kvs) == 0 || len(first.Kvs) == 0 || string(first.Kvs[0].Key) == l.Key) {
			overdue++
		} else {
			overdue = 0
		}
	}
}

func (l *Lock) watchSession() {
	defer l.lose(ErrLost)
	for left := l.session.safeFor(); left > 0 && pause(l.ctx, left); {
		left = l.session.safeFor()
	}
}

func (l *Lock) watchKey() {
	for pause(l.ctx, checkInterval) {
		found, err := get(l.ctx, l.session.client, l.Key)
		if err == nil && (len(found.Kvs) == 0 || found.Kvs[0].CreateRevision != l.Token) {
			l.lose(ErrLost)
		}
	}
}

// release needs no token, because a key is never used for a second acquisition.
func (s *Session) release(ctx context.Context, key string) error {
	_, err := retry(ctx, func(ctx context.Context) (*pb.ReleaseResponse, error) {
		return pb.NewLockClient(s.client.ActiveConnection()).Release(ctx, &pb.ReleaseRequest{Key: []byte(key)})
	})
	return err
}

func (s *Session) retire(key string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.retired = append(s.retired[max(0, len(s.retired)+1-maxRetired):], retiredKey{key, time.Now()})
}

func (s *Session) sweep() {
	for pause(s.ctx, checkInterval) {
		s.mu.Lock()
		s.retired = slices.DeleteFunc(s.retired, func(r retiredKey) bool { return time.Since(r.since) > retiredFor })
		retired := slices.Clone(s.retired)
		s.mu.Unlock()
		for _, r := range retired {
			if found, err := get(s.ctx, s.client, r.key); err == nil && len(found.Kvs) > 0 {
				// The next round tries again.
				_ = s.release(s.ctx, r.key)
			}
		}
	}
}

func get(ctx context.Context, client *clientv3.Client, key string, options ...clientv3.OpOption) (*clientv3.GetResponse, error) {
	return retry(ctx, func(ctx context.Context) (*clientv3.GetResponse, error) { return client.Get(ctx, key, options...) })
}
