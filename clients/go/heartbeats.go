package conclave

import (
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
// for each. A named stream sends no heartbeat of its own, unless that promise is late or missing.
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
	// lastSent is when the latest heartbeat of this stream, or that names it, was sent.
	lastSent time.Time
	// lastPromise is when the latest heartbeat of another stream was sent that brought this one a promise.
	lastPromise time.Time
	aloneUntil  time.Time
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
	p.lastSent = started
	p.group.participants[p] = true
}

func (p *participant) leave() {
	p.group.mu.Lock()
	defer p.group.mu.Unlock()
	delete(p.group.participants, p)
}

func (p *participant) promisedAt() time.Time {
	p.group.mu.Lock()
	defer p.group.mu.Unlock()
	return p.lastPromise
}

// beginHeartbeat returns the streams that a heartbeat sent at now must name. If another heartbeat has named this stream
// after lastHeard, it reports that instead.
func (p *participant) beginHeartbeat(lastHeard, now time.Time) (others []*pb.SessionStream, isNamed bool) {
	p.group.mu.Lock()
	defer p.group.mu.Unlock()
	if now.Before(p.aloneUntil) {
		return nil, false
	}
	if p.lastSent.After(lastHeard) {
		return nil, true
	}

	p.lastSent = now
	p.namedAt = now
	for other := range p.group.participants {
		if len(others) < maxOthers && now.After(other.aloneUntil) && now.Sub(other.lastSent) >= other.interval/2 {
			other.lastSent = now
			p.named = append(p.named, other)
			others = append(others, other.name)
		}
	}
	return others, false
}

// distribute passes the promises that came with a status to the sessions that the heartbeat named.
func (p *participant) distribute(askedAt instant, safeMs []int64) {
	p.group.mu.Lock()
	defer p.group.mu.Unlock()
	p.group.lastStatus = time.Now()
	for i, other := range p.named {
		if i >= len(safeMs) || safeMs[i] <= 0 {
			other.aloneUntil = time.Now().Add(timeAlone)
		} else if other.table.isProtected() {
			// Protection returns only by a session's own stream, where the loss of a lock comes before the status.
			other.table.extend(askedAt, safeMs[i])
			other.lastPromise = p.namedAt
		}
	}
	p.named = nil
}
