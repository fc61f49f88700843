package conclave

import (
	"context"
	"maps"
	"math"
	"slices"
	"sync"
	"time"

	pb "github.com/conclave-dev/conclave/clients/go/conclavev1"
)

// maxOthers is the most streams that one heartbeat may name.
const maxOthers = 256

// maxSenderLocks is the most locks of a stream that sends heartbeats for others. Its responses wait behind their events.
const maxSenderLocks = 100

// timeAlone is how long a stream stays out of any team after a refusal. Behind a balancer, the streams may be at
// different members, which always refuse.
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

// heartbeatWait returns the time from one heartbeat to the next, which it moves back to a multiple of a tenth of the
// interval on the wall clock. The heartbeats of a fleet then arrive in bursts, each of which wakes a member only once.
// The wait itself is monotonic, so a step of the wall clock costs at most that tenth, once.
func heartbeatWait(interval time.Duration, last time.Time) time.Duration {
	spacing := interval / 10
	offset := last.Sub(last.Truncate(spacing))
	// A wall clock that runs slow puts each heartbeat just before its multiple, which must not shorten every wait.
	if offset > spacing-spacing/20 {
		return interval
	}
	return interval - offset
}

// heartbeatGroup lets the sessions of one connection share their heartbeats.
//
// Streams with equal timeouts form teams. A heartbeat of a team's sender names the other streams, and the member's
// response has a promise for each. A stream that got a promise is on the sender's member, so it sleeps
// until the sender wakes it. A pause of the process, such as a garbage collection, therefore wakes one goroutine for each
// team. If it woke every session, their work would delay the next heartbeats, and the process would never catch up.
type heartbeatGroup struct {
	mu         sync.Mutex
	teams      map[*team]bool
	lastStatus time.Time
}

// team is guarded by its group's mutex.
type team struct {
	sender *participant
	others map[*participant]bool
	// unansweredSince outlives a sender, so that its successor does not start the timeout again.
	unansweredSince time.Time
}

// participant is one stream's place in a group.
type participant struct {
	group   *heartbeatGroup
	table   *lockTable
	options Options
	// changed wakes the stream when it can no longer rely on a sender.
	changed chan struct{}

	// Guarded by the group's mutex.
	name       *pb.SessionStream
	team       *team
	aloneUntil time.Time
	// reliesOnSender is set by a promise.
	reliesOnSender bool
	// lastPromise is when the latest heartbeat of another stream was sent that brought this one a promise.
	lastPromise time.Time
	// silentSince is when the heartbeat was sent that this stream's sender has given up on.
	silentSince time.Time
	// named are the streams that this one's unanswered heartbeat names. It was sent at namedAt.
	named   []*participant
	namedAt time.Time
}

func newParticipant(group *heartbeatGroup, table *lockTable, options Options) *participant {
	return &participant{group: group, table: table, options: options, changed: make(chan struct{}, 1)}
}

// silence returns the time since the member last sent a status to any session.
func (g *heartbeatGroup) silence() time.Duration {
	g.mu.Lock()
	defer g.mu.Unlock()
	return time.Since(g.lastStatus)
}

func (p *participant) join(name *pb.SessionStream) {
	p.group.mu.Lock()
	defer p.group.mu.Unlock()
	p.name = name
	p.joinTeam()
}

// leave takes the stream out of its group. If it has not ended, its member is silent, and so is that of its team.
func (p *participant) leave(hasEnded bool) {
	p.group.mu.Lock()
	defer p.group.mu.Unlock()
	if !hasEnded && p.isSender() {
		for other := range p.team.others {
			p.reportSilence(other)
		}
	}
	p.leaveTeam()
}

// splitLargeTeam is called when a heartbeat is overdue. In a large team, it passes that on to the streams with locks,
// which have little time, and returns whether this stream should wait longer for the sake of the rest. A process with
// many sessions is often late itself, and resuming them all would make it later.
func (p *participant) splitLargeTeam() (shouldWait bool) {
	p.group.mu.Lock()
	defer p.group.mu.Unlock()
	if !p.isSender() || len(p.team.others) < maxResuming {
		return false
	}

	for other := range p.team.others {
		if other.table.size() > 0 {
			p.reportSilence(other)
		}
	}
	if p.table.size() > 0 {
		p.leaveTeam()
	}
	return p.isSender()
}

// catchUp advances lastHeard if another session's heartbeat has brought a newer promise.
func (p *participant) catchUp(lastHeard *time.Time) {
	p.group.mu.Lock()
	defer p.group.mu.Unlock()
	if p.lastPromise.After(*lastHeard) {
		*lastHeard = p.lastPromise
	}
}

// waitingSince returns when the timeout began for a heartbeat that was sent at sent.
func (p *participant) waitingSince(sent time.Time) time.Time {
	p.group.mu.Lock()
	defer p.group.mu.Unlock()
	if p.isSender() && !p.team.unansweredSince.IsZero() {
		return p.team.unansweredSince
	}
	return sent
}

func (p *participant) sendsForOthers() bool {
	p.group.mu.Lock()
	defer p.group.mu.Unlock()
	return p.isSender() && len(p.team.others) > 0
}

// awaitDue returns when the stream needs a heartbeat of its own, or false if ctx ends first. If the team's sender has
// waited for a response in vain, silentSince is when it began.
func (p *participant) awaitDue(ctx context.Context, lastHeard time.Time) (silentSince time.Time, ok bool) {
	for ctx.Err() == nil {
		remaining, silentSince := p.timeUntilDue(lastHeard)
		if remaining <= 0 {
			return silentSince, true
		}
		select {
		case <-ctx.Done():
		case <-p.changed:
		case <-time.After(remaining):
		}
	}
	return time.Time{}, false
}

func (p *participant) timeUntilDue(lastHeard time.Time) (remaining time.Duration, silentSince time.Time) {
	p.group.mu.Lock()
	defer p.group.mu.Unlock()
	switch {
	case !p.silentSince.IsZero():
		silentSince = p.silentSince
		p.silentSince = time.Time{}
		return 0, silentSince
	case p.reliesOnSender:
		return math.MaxInt64, time.Time{}
	case p.lastPromise.After(lastHeard):
		lastHeard = p.lastPromise
	}
	return heartbeatWait(heartbeatInterval(p.options), lastHeard) - time.Since(lastHeard), time.Time{}
}

// beginHeartbeat returns the streams that a heartbeat sent at now must name.
func (p *participant) beginHeartbeat(now time.Time) []*pb.SessionStream {
	p.group.mu.Lock()
	defer p.group.mu.Unlock()
	if p.team == nil && now.After(p.aloneUntil) {
		p.joinTeam()
	}
	if p.isSender() && p.table.size() > maxSenderLocks {
		p.leaveTeam()
	}
	if !p.isSender() {
		return nil
	}

	if p.team.unansweredSince.IsZero() {
		p.team.unansweredSince = now
	}
	p.namedAt = now
	p.named = slices.AppendSeq(p.named[:0], maps.Keys(p.team.others))
	names := make([]*pb.SessionStream, len(p.named))
	for i, other := range p.named {
		names[i] = other.name
	}
	return names
}

// distribute passes the promises that came with a status to the sessions that the heartbeat named.
func (p *participant) distribute(askedAt instant, safeMs []int64) {
	p.group.mu.Lock()
	defer p.group.mu.Unlock()
	now := time.Now()
	p.group.lastStatus = now
	if p.isSender() {
		p.team.unansweredSince = time.Time{}
	}

	for i, other := range p.named {
		switch {
		case !p.isSender() || other.team != p.team:
			// One of the two has left since.
		case i >= len(safeMs) || safeMs[i] <= 0:
			other.aloneUntil = now.Add(timeAlone)
			other.leaveTeam()
		case other.table.extend(askedAt, safeMs[i]):
			other.lastPromise = p.namedAt
			other.reliesOnSender = true
		default:
			other.wake()
		}
	}
	clear(p.named)
	p.named = p.named[:0]
}

// The remaining methods need the group's mutex.

func (p *participant) isSender() bool { return p.team != nil && p.team.sender == p }

func (p *participant) wake() {
	p.reliesOnSender = false
	notify(p.changed)
}

func (p *participant) reportSilence(to *participant) {
	if to.reliesOnSender {
		to.silentSince = p.namedAt
	}
	to.leaveTeam()
}

func (p *participant) joinTeam() {
	for found := range p.group.teams {
		theirs := found.sender.options
		if len(found.others) < maxOthers && theirs.TTL == p.options.TTL && theirs.Grace == p.options.Grace {
			p.team = found
			found.others[p] = true
			return
		}
	}

	if p.group.teams == nil {
		p.group.teams = map[*team]bool{}
	}
	p.team = &team{sender: p, others: map[*participant]bool{}}
	p.group.teams[p.team] = true
}

// leaveTeam appoints another sender if necessary.
func (p *participant) leaveTeam() {
	left := p.team
	if left == nil {
		return
	}
	p.team = nil
	p.wake()
	delete(left.others, p)
	if left.sender != p {
		return
	}
	if len(left.others) == 0 {
		delete(p.group.teams, left)
		return
	}

	// Behind a balancer, only a stream that got a promise is known to be on the team's member.
	for other := range left.others {
		left.sender = other
		if other.reliesOnSender {
			break
		}
	}
	delete(left.others, left.sender)
	left.sender.wake()
}
