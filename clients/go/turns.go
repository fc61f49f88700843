package conclave

import (
	"context"
	"math/rand/v2"
	"time"
)

// maxResuming is the most sessions without locks that one client resumes at a time.
//
// When a member fails, all of its sessions need a new stream. Thousands of simultaneous attempts would delay every
// goroutine of the process, and so the heartbeats of the other sessions and of those that have just resumed.
const maxResuming = 32

// A session with less time than minAvailable may need all of it for the attempt itself, and takes no turn.
const minAvailable = 2 * time.Second

// awaitTurn returns when the session may resume, or ctx has ended. Call endTurn afterwards.
func (s *Session) awaitTurn(ctx context.Context, lastHeard time.Time) {
	available := min(s.options.Grace, s.options.TTL/2)
	if s.hasTurn || available < minAvailable {
		return
	}

	// A session that is running out of time goes without a turn. The jitter keeps many from doing so at once.
	maxWait := available/2 + rand.N(available/3)
	ctx, cancel := context.WithDeadline(ctx, lastHeard.Add(maxWait))
	defer cancel()

	// Locks lose their protection before the session ends, so they need no turn, even if they are requested meanwhile.
	for !s.hasTurn && s.table.size() == 0 && ctx.Err() == nil {
		select {
		case s.router.resuming <- struct{}{}:
			s.hasTurn = true
		case <-s.table.requested:
		case <-ctx.Done():
		}
	}
}

func (s *Session) endTurn() {
	if s.hasTurn {
		s.hasTurn = false
		<-s.router.resuming
	}
}
