package conclave

import (
	"context"
	"errors"
	"log/slog"
	"math/rand/v2"
	"time"

	pb "github.com/conclave-dev/conclave/clients/go/conclavev1"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const maxRejoinPause = 5 * time.Second

// Lead runs work whenever this process leads the election name. Observers read value.
//
// The context of work is cancelled when ctx ends or the leadership is lost. After a loss, Lead waits for work to return,
// and stands by again, through outages of any length. If work returns while it leads, Lead resigns and returns its
// result. Otherwise Lead returns the cause of ctx, or an error that a retry cannot clear, such as a missing permission.
//
// To stop a leader, cancel ctx and wait for Lead. It keeps the leadership until work has returned, and then hands over.
//
// An administrator's handover cancels the context of work with the cause ErrHandover. Lead keeps the leadership until
// work has returned, discards its result, and stands by again.
func Lead(ctx context.Context, client *clientv3.Client, name, value string, options Options, work func(context.Context, *Lock) error) error {
	var unrevoked *Session
	for wait := retryPause; ; wait = min(2*wait, maxRejoinPause) {
		began := time.Now()
		rejoins, err := leadOnce(ctx, client, name, value, options, work, &unrevoked)
		if rejoins && err == ErrHandover {
			if ctx.Err() != nil {
				return context.Cause(ctx)
			}
			slog.Info("conclave: left the election for a handover; joining it again", "election", name)
			continue
		}
		if awaitNewPassword(ctx, client, err) {
			wait = retryPause
		} else if !rejoins {
			return err
		} else if ctx.Err() == nil {
			slog.Warn("conclave: not leading; joining the election again", "election", name, "error", err)
		}

		if time.Since(began) > maxRejoinPause {
			wait = retryPause
		}
		if !pause(ctx, wait/2+rand.N(wait/2)) {
			return context.Cause(ctx)
		}
	}
}

// leadOnce serves one term. *unrevoked is the previous term's session, if closing that has failed.
func leadOnce(ctx context.Context, client *clientv3.Client, name, value string, options Options, work func(context.Context, *Lock) error, unrevoked **Session) (rejoins bool, err error) {
	// The limit gets the cause of a long outage into the log.
	opening, stop := context.WithTimeout(ctx, maxAttemptTimeout)
	defer stop()
	session, err := NewSession(opening, client, options)
	if err != nil {
		return opening.Err() != nil || canPass(err), err
	}
	// An outage renews all leases, so the former key would block the election for another TTL.
	if former := *unrevoked; former != nil {
		*unrevoked = nil
		go former.Close()
	}
	defer func() {
		if session.Close() != nil {
			*unrevoked = session
		}
	}()
	lock, err := session.acquire(ctx, name, &pb.AcquireLock{Value: []byte(value), CanHandOver: true})
	// A grant that has followed a request to leave must not start the work.
	if session.table.handover.Err() != nil {
		return true, ErrHandover
	}
	if err != nil {
		// The password may have changed since the session was opened.
		return canPass(err) || session.router.login.canClear(err) || session.router.login.isFileRefused(err), err
	}

	leading, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer context.AfterFunc(lock.Context(), func() { cancel(ErrLost) })()
	defer context.AfterFunc(session.table.handover, func() { cancel(ErrHandover) })()
	earlierRefusal := refusedPassword(client)
	err = work(&holderContext{Context: leading, cancel: cancel, table: session.table, entry: lock.entry}, lock)
	if lock.Context().Err() != nil || errors.Is(err, ErrLost) {
		return true, errors.Join(ErrLost, err)
	}
	// If the application has also asked for a stop, it gets the work's own result, since no later term repeats the work.
	if session.table.handover.Err() != nil && (ctx.Err() == nil || errors.Is(err, ErrHandover)) {
		if err != nil && !errors.Is(err, ErrHandover) && !errors.Is(err, context.Canceled) {
			slog.Warn("conclave: the work failed during a handover", "election", name, "error", err)
		}
		return true, ErrHandover
	}
	// The work may have turned a refused login into an error of its own. An earlier refusal is not the cause.
	if refusal := refusedPassword(client); err != nil && refusal != nil && refusal != earlierRefusal {
		return true, errors.Join(rpctypes.ErrAuthFailed, err)
	}
	return session.router.login.isFileRefused(err), err
}
