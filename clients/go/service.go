package conclave

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"regexp"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
)

const (
	registerPause = time.Second
	// This covers the TTL of a DNS answer, and a proxy's next lookup.
	defaultDrain = 2 * time.Second
)

var (
	serviceNamePattern = regexp.MustCompile(`^[A-Za-z0-9][\w.-]{0,127}$`)
	errClosed          = errors.New("conclave: the registration or its client is closed")
)

// Registration keeps an instance registered until it is closed, also after a lost session, a deleted key
// or an error that an operator clears. It logs failed attempts with log/slog, and is safe for concurrent use.
type Registration struct {
	client  *clientv3.Client
	options Options
	key     string
	address string
	record  atomic.Pointer[string]
	ctx     context.Context
	stop    context.CancelFunc
	workers sync.WaitGroup
	// stale asks for the record to be written again.
	stale chan struct{}
	// drain is the period that Close uses.
	drain    time.Duration
	draining sync.Once

	// writing is a mutex that guards session, and keeps an older record from overtaking a newer one.
	// It is a channel so that a caller can stop waiting: a send locks it, and a receive unlocks it.
	writing chan struct{}
	session *Session
	// hasUsedSpare is also guarded by writing. Until then, the user needs no permission for the spare key.
	hasUsedSpare bool
}

// Register keeps an instance registered until ctx ends, drains it as Registration.Close does, and then returns nil.
// It returns early if NewRegistration fails or the client is closed.
func Register(ctx context.Context, client *clientv3.Client, service string, instance Instance, options Options) error {
	registration, err := NewRegistration(ctx, client, service, instance, options)
	if err == nil {
		select {
		case <-ctx.Done():
		case <-registration.ctx.Done():
			err = client.Ctx().Err()
			// A closed client cannot remove the record, so callers have nothing to learn.
			registration.drain = 0
		}
		// If this fails, the record expires.
		_ = registration.Close()
	}
	if ctx.Err() != nil {
		return nil
	}
	return err
}

// NewRegistration returns once the instance is registered. ctx limits only that wait, which outlasts
// outages, alarms and full quotas. Invalid arguments and missing rights are returned at once.
func NewRegistration(ctx context.Context, client *clientv3.Client, service string, instance Instance, options Options) (*Registration, error) {
	if service == "" {
		return nil, errors.New("conclave: a registration needs a service name")
	}
	record, err := instance.encode()
	if err != nil {
		return nil, err
	}
	if !serviceNamePattern.MatchString(service) {
		slog.Warn("conclave: DNS and the list of services omit this service until `conclavectl service expose` gives its prefix a name", "service", service)
	}

	r := &Registration{
		client: client, options: options, key: service + "/" + instance.Address, address: instance.Address,
		stale: make(chan struct{}, 1), writing: make(chan struct{}, 1),
	}
	// A leader must stop serving when it loses its lock, and a drain would keep its successor waiting.
	if !isUnderLock(ctx) {
		r.drain = defaultDrain
	}
	r.record.Store(&record)
	r.ctx, r.stop = context.WithCancel(client.Ctx())
	for err := r.publish(ctx); err != nil; err = r.publish(ctx) {
		retries := awaitNewPassword(ctx, client, err) || canPass(err) && r.backOff(ctx, err)
		if !retries {
			// If this fails, the session expires.
			_ = r.remove()
			return nil, err
		}
	}
	r.workers.Go(r.keep)
	r.workers.Go(r.watchKey)
	return r, nil
}

// Update replaces the instance, whose address must stay the same.
// If the write fails, the registration keeps trying in the background.
func (r *Registration) Update(ctx context.Context, instance Instance) error {
	if instance.Address != r.address {
		return errors.New("conclave: another address needs another registration")
	}
	record, err := instance.encode()
	if err != nil {
		return err
	}

	r.record.Store(&record)
	if err = r.publish(ctx); err != nil {
		notify(r.stale)
	}
	return err
}

// Close is Drain with a period of 2 s. It does not wait if NewRegistration got the context of Lead or of a lock.
func (r *Registration) Close() error {
	return r.Drain(r.drain)
}

// Drain removes the instance, and then waits for period, in which callers learn of the removal. The program should
// serve until it returns. If the removal fails, the instance expires instead. Later calls start no second wait.
func (r *Registration) Drain(period time.Duration) error {
	err := r.remove()
	r.draining.Do(func() { time.Sleep(period) })
	return err
}

func (r *Registration) remove() error {
	r.stop()
	r.workers.Wait()
	r.writing <- struct{}{}
	defer func() { <-r.writing }()
	if r.session == nil {
		return nil
	}
	return r.session.Close()
}

// publish writes the latest record. It first opens a session if there is no live one.
func (r *Registration) publish(ctx context.Context) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer context.AfterFunc(r.ctx, func() { cancel(errClosed) })()
	select {
	case r.writing <- struct{}{}:
		defer func() { <-r.writing }()
	case <-ctx.Done():
		return context.Cause(ctx)
	}
	if r.ctx.Err() != nil {
		return errClosed
	}

	if r.session == nil || r.session.Err() != nil {
		session, err := NewSession(ctx, r.client, r.options)
		if err != nil {
			return err
		}
		r.session = session
		context.AfterFunc(session.ctx, func() { notify(r.stale) })
	}
	err := r.write(ctx)
	if code(err) == codes.NotFound {
		r.session.end(ErrLost)
	}
	return err
}

// write stores the record in the address's main key. While another registration owns that key, it uses a spare one,
// so that workers which share an address never remove each other.
func (r *Registration) write(ctx context.Context) error {
	kv := r.session.keys.kv
	lease := r.session.Lease()
	spare := fmt.Sprintf("%s#%016x", r.key, uint64(lease))
	record := *r.record.Load()
	claim := []clientv3.Op{clientv3.OpPut(r.key, record, clientv3.WithLease(lease))}
	if r.hasUsedSpare {
		claim = append(claim, clientv3.OpDelete(spare))
	}

	for _, owner := range []clientv3.LeaseID{clientv3.NoLease, lease} {
		isWritten, err := commit(ctx, kv, []clientv3.Cmp{clientv3.Compare(clientv3.LeaseValue(r.key), "=", owner)}, claim...)
		if isWritten || err != nil {
			return err
		}
	}
	_, err := commit(ctx, kv, nil, clientv3.OpPut(spare, record, clientv3.WithLease(lease)))
	r.hasUsedSpare = r.hasUsedSpare || !denied(err)
	return err
}

// keep publishes the record again whenever stale is signalled, until the registration is closed.
func (r *Registration) keep() {
	for {
		select {
		case <-r.ctx.Done():
			return
		case <-r.stale:
			if err := r.publish(r.ctx); err != nil && r.backOff(r.ctx, err) {
				notify(r.stale)
			}
		}
	}
}

// watchKey notices when the main key is deleted, whichever registration owned it.
func (r *Registration) watchKey() {
	key := newKeyRange(r.client, r.options.Namespace, r.key, "")
	for {
		err := key.follow(r.ctx, func(found snapshot, _ []*clientv3.Event) bool {
			if len(found) == 0 {
				notify(r.stale)
			}
			return true
		})
		if !r.backOff(r.ctx, err) {
			return
		}
	}
}

// backOff logs a failure and pauses. It returns false if ctx ends.
func (r *Registration) backOff(ctx context.Context, err error) bool {
	if awaitNewPassword(ctx, r.client, err) {
		return ctx.Err() == nil
	}
	if ctx.Err() == nil {
		slog.Warn("conclave: cannot keep the instance registered; retrying", "key", r.key, "error", err)
	}
	if isMemberFull(err) {
		// Each attempt costs every member a new connection.
		return pause(ctx, maxRejoinPause-rand.N(maxRejoinPause/2))
	}
	return pause(ctx, registerPause)
}
