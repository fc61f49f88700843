package conclave

import "context"

// holderContext ends with a lock. After a pause, the application can run before the timer that would cancel it,
// so each method first consults the clock and the lock.
type holderContext struct {
	context.Context
	cancel context.CancelCauseFunc
	table  *lockTable
	entry  *acquisition
}

func (c *holderContext) Err() error {
	c.table.yieldToLateHeartbeat()
	c.refresh()
	return c.Context.Err()
}

func (c *holderContext) Done() <-chan struct{} {
	c.table.yieldToLateHeartbeat()
	c.refresh()
	return c.Context.Done()
}

// Value is the only method that every derived context passes on. gRPC and net/http call it before they send a request.
func (c *holderContext) Value(key any) any {
	c.refresh()
	if _, ok := key.(holderKey); ok {
		return true
	}
	return c.Context.Value(key)
}

type holderKey struct{}

// isUnderLock reports whether ctx is a holderContext, or derives from one.
func isUnderLock(ctx context.Context) bool { return ctx.Value(holderKey{}) != nil }

// refresh takes no mutex while the lock is protected, so that frequent checks cannot hold up a heartbeat.
func (c *holderContext) refresh() {
	if c.entry.ctx.Err() == nil && !c.table.isProtected() {
		c.entry.stop(ErrLost)
	}
	// A cancellation reaches the session's locks one by one.
	if c.entry.ctx.Err() == nil && c.table.session.Err() != nil {
		c.entry.stop(context.Cause(c.table.session))
	}
	if c.entry.ctx.Err() != nil && c.Context.Err() == nil {
		c.cancel(ErrLost)
	}
}
