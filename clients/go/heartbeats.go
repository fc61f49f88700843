package conclave

import (
	"context"
	"sync"
	"time"

	pb "github.com/conclave-dev/conclave/clients/go/conclavev1"
)

// maxOthers is the most streams that one heartbeat may name.
const maxOthers = 256

// timeAlone is how long a stream stays out of its group after a refusal. Earlier releases always refuse, and so can the
// members behind a balancer.
const timeAlone = time.Minute

const (
	defaultHeartbeatInterval = time.Second
	// Proxies end a stream that is idle for a minute, and heartbeats also prompt the renewal of the login.
	maxHeartbeatInterval = 30 * time.Second
)

// heartbeatInterval leaves a session the time to outlast an outage of half its grace period. The TTL matters too,
// because no promise outlasts the lease, which a member renews only when a heartbeat arrives.
func heartbeatInterval(options Options) time.Duration {
	proportional := min(options.Grace/5, options.TTL/10, maxHeartbeatInterval)
	return max(proportional, min(options.Grace/4, defaultHeartbeatInterval))
}

// heartbeatGroup lets the sessions of one connection share their heartbeats.
//
// A heartbeat names the other streams that have used half of their interval, and the member's response has a promise
// for each. A named stream sleeps on, and sends no heartbeat of its own, unless that promise is late or missing.
//
// Promises are late when the member or this process is busy, so the streams must not all send heartbeats then. The first
// one does, and names the others again. They wait for its response as they would for their own.
type heartbeatGroup struct {
	mu           sync.Mutex
	participants map[*participant]bool
	lastStatus   time.Time
}

// participant is one stream's place in a group.
type participant struct {
	group    *heartbeatGroup
	table    *lockTable
	interval time.Duration

	// Guarded by the group's mutex.
	name *pb.SessionStream
	// alarm wakes the stream for its next heartbeat. Each promise postpones it.
	alarm *time.Timer
	// lastSent is when the latest heartbeat of this stream, or that names it, was sent.
	lastSent time.Time
	// lastPromise is when the latest heartbeat of another stream was sent that brought this one a promise.
	lastPromise time.Time
	aloneUntil  time.Time
	// answered is set while the stream relies on another's heartbeat, and is closed when that is answered or abandoned.
	answered chan struct{}
	// named are the streams that this one's unanswered heartbeat names. It was sent at namedAt.
	named   []*participant
	namedAt time.Time
}

// silence returns the time since the member last sent a status to any session.
func (g *heartbeatGroup) silence() time.Duration {
	g.mu.Lock()
	defer g.mu.Unlock()
	return time.Since(g.lastStatus)
}

func (p *participant) join(name *pb.SessionStream, started time.Time) {
	p.group.mu.Lock()
	defer p.group.mu.Unlock()
	if p.group.participants == nil {
		p.group.participants = map[*participant]bool{}
	}
	p.name = name
	p.alarm = time.NewTimer(p.interval)
	p.lastSent = started
	p.group.participants[p] = true
}

// leave takes the stream out of its group. If it has ended, its heartbeat gets no response, so the streams that rely on
// that must send their own. If it is only silent, they keep waiting: a new heartbeat would restart their timeouts.
func (p *participant) leave(hasEnded bool) {
	p.group.mu.Lock()
	defer p.group.mu.Unlock()
	delete(p.group.participants, p)
	if !hasEnded {
		return
	}

	for _, other := range p.named {
		if other.lastSent.Equal(p.namedAt) {
			other.lastSent = other.lastPromise
			other.endWait()
		}
	}
	p.named = nil
}

func (p *participant) promisedAt() time.Time {
	p.group.mu.Lock()
	defer p.group.mu.Unlock()
	return p.lastPromise
}

// promiseDelay is how long a stream waits for a promise after its interval.
func (p *participant) promiseDelay() time.Duration {
	return min(p.interval, defaultHeartbeatInterval) / 4
}

// awaitDue returns when the stream needs a heartbeat, with the time that it has waited for a promise beyond its
// interval. It returns false if ctx ends first.
func (p *participant) awaitDue(ctx context.Context, lastHeard time.Time) (waited time.Duration, ok bool) {
	for ctx.Err() == nil {
		if waited, isDue := p.setAlarm(lastHeard); isDue {
			return waited, true
		}
		select {
		case <-ctx.Done():
		case <-p.alarm.C:
		}
	}
	return 0, false
}

func (p *participant) setAlarm(lastHeard time.Time) (delay time.Duration, isDue bool) {
	p.group.mu.Lock()
	defer p.group.mu.Unlock()
	hasPromise := !p.lastPromise.Before(lastHeard)
	if hasPromise {
		lastHeard = p.lastPromise
	}
	if (hasPromise || p.lastSent.After(lastHeard)) && time.Now().After(p.aloneUntil) {
		delay = p.promiseDelay()
	}

	remaining := p.interval + delay - time.Since(lastHeard)
	if remaining > 0 {
		p.alarm.Reset(remaining)
	}
	return delay, remaining <= 0
}

// beginHeartbeat returns the streams that a heartbeat sent at now must name. If another heartbeat has just named this
// stream, it instead returns a channel that the response closes.
func (p *participant) beginHeartbeat(lastHeard, now time.Time) (others []*pb.SessionStream, answered <-chan struct{}) {
	p.group.mu.Lock()
	defer p.group.mu.Unlock()
	if now.Before(p.aloneUntil) {
		return nil, nil
	}
	// Only an earlier promise shows that no balancer has sent this stream to another member than the rest.
	acceptsPromises := !p.lastPromise.IsZero() && p.table.isProtected()
	if acceptsPromises && p.awaitsPromise() && p.lastSent.After(lastHeard) && !p.isPromiseLate(now) {
		p.answered = make(chan struct{})
		return nil, p.answered
	}

	p.lastSent = now
	p.namedAt = now
	// Those that this stream named last time come first. Otherwise a large group would regroup, and wake, in every round.
	p.nameOthers(func(other *participant) bool { return other.lastPromise.Equal(lastHeard) })
	p.nameOthers(func(*participant) bool { return true })
	for _, other := range p.named {
		others = append(others, other.name)
	}
	return others, nil
}

// distribute passes the promises that came with a status to the sessions that the heartbeat named.
func (p *participant) distribute(askedAt instant, safeMs []int64) {
	p.group.mu.Lock()
	defer p.group.mu.Unlock()
	now := time.Now()
	p.group.lastStatus = now
	for i, other := range p.named {
		if i >= len(safeMs) || safeMs[i] <= 0 {
			other.aloneUntil = now.Add(timeAlone)
			other.alarm.Reset(0)
		} else if other.table.isProtected() && p.namedAt.After(other.lastPromise) {
			// Protection returns only by a session's own stream, where the loss of a lock comes before the status.
			other.table.extend(askedAt, safeMs[i])
			other.lastPromise = p.namedAt
			other.alarm.Reset(other.interval + other.promiseDelay() - now.Sub(p.namedAt))
		}
		other.endWait()
	}
	p.named = nil
}

// The remaining methods need the group's mutex.

func (p *participant) endWait() {
	if p.answered != nil {
		close(p.answered)
		p.answered = nil
	}
}

func (p *participant) awaitsPromise() bool { return p.lastSent.After(p.lastPromise) }

func (p *participant) isPromiseLate(now time.Time) bool {
	return now.Sub(p.lastSent) >= p.promiseDelay()/2
}

// needsNaming reports whether the stream has used half of its interval, or all of it without getting its promise.
func (p *participant) needsNaming(now time.Time) bool {
	// A stream whose own heartbeat is the latest has no promise to wait for.
	wasNamed := p.awaitsPromise() && p.lastSent.After(p.namedAt) && !p.lastPromise.IsZero()
	isOverdue := wasNamed && p.isPromiseLate(now) && now.Sub(p.lastPromise) >= p.interval
	return now.After(p.aloneUntil) && (isOverdue || now.Sub(p.lastSent) >= p.interval/2)
}

func (p *participant) nameOthers(isChosen func(*participant) bool) {
	for other := range p.group.participants {
		if len(p.named) == maxOthers {
			return
		}
		if isChosen(other) && other.needsNaming(p.namedAt) {
			other.lastSent = p.namedAt
			p.named = append(p.named, other)
		}
	}
}
