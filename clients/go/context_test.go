package conclave

import (
	"context"
	"sync/atomic"
	"testing"
	"time"
)

// suspendable gives a session's table a clock that can jump ahead of Go's timers, as after a suspend.
func suspendable(t *testing.T) (session *Session, suspend func()) {
	var skipped atomic.Int64
	front := startBalancer(t, listen("127.0.0.1:0"))
	client := connectTo(t, front.Addr().String())
	routerOf(client).clock = newClock(func() instant { return readSystemClock() + instant(skipped.Load()) })
	session = must(NewSession(withinAMinute(t), client, Options{TTL: time.Hour}))
	return session, func() {
		front.silence(1000)
		skipped.Add(int64(2 * time.Hour))
	}
}

func isDone(ctx context.Context) bool {
	select {
	case <-ctx.Done():
		return true
	default:
		return false
	}
}

func TestEveryCheckConsultsTheClock(t *testing.T) {
	t.Parallel()
	type key struct{}
	for name, hasEnded := range map[string]func(ctx, child context.Context) bool{
		"Err":       func(ctx, _ context.Context) bool { return ctx.Err() == context.Canceled },
		"Done":      func(ctx, _ context.Context) bool { return isDone(ctx) },
		"Cause":     func(ctx, _ context.Context) bool { return context.Cause(ctx) == ErrLost },
		"WithValue": func(ctx, _ context.Context) bool { return context.WithValue(ctx, key{}, 1).Err() != nil },
		"new-child": func(ctx, _ context.Context) bool {
			child, cancel := context.WithCancel(ctx)
			defer cancel()
			return child.Err() != nil
		},
		"earlier-child": func(_, child context.Context) bool {
			child.Value(key{})
			return context.Cause(child) == ErrLost
		},
	} {
		check := func(t *testing.T, ctx context.Context, suspend func()) {
			child, cancel := context.WithCancel(ctx)
			defer cancel()
			before := hasEnded(ctx, child)
			suspend()
			if after := hasEnded(ctx, child); before || !after {
				t.Errorf("ended before the suspend: %v; after it: %v", before, after)
			}
		}

		t.Run("Lock-"+name, func(t *testing.T) {
			session, suspend := suspendable(t)
			check(t, must(session.Lock(withinAMinute(t), t.Name())).Context(), suspend)
		})
		t.Run("Lead-"+name, func(t *testing.T) {
			session, suspend := suspendable(t)
			client := session.router.client
			rejoins, err := leadOnce(withinAMinute(t), client, t.Name(), "", session.options, func(ctx context.Context, _ *Lock) error {
				check(t, ctx, suspend)
				return client.Close()
			}, new(*Session))
			if !rejoins || client.Ctx().Err() == nil {
				t.Fatal(err)
			}
		})
	}
}

func TestAWaitingHolderIsWokenAfterASuspend(t *testing.T) {
	t.Parallel()
	ctx := withinAMinute(t)
	session, suspend := suspendable(t)
	lost := must(session.Lock(ctx, t.Name())).Context().Done()

	suspend()
	select {
	case <-lost:
	case <-ctx.Done():
		t.Fatal("the holder is still waiting")
	}
}

func TestALeadersContextEndsWithItsLock(t *testing.T) {
	t.Parallel()
	client, _ := connect(t)
	var cause error
	_, err := leadOnce(withinAMinute(t), client, t.Name(), "", Options{TTL: time.Minute}, func(ctx context.Context, lock *Lock) error {
		lock.session.end(errSilent)
		cause = context.Cause(ctx)
		return nil
	}, new(*Session))
	if cause != ErrLost {
		t.Fatal(cause, err)
	}
}
