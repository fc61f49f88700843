package conclave

import (
	"log/slog"
	"sync/atomic"
	"time"
)

const (
	// Shorter waits are normal during an election.
	quietWait       = 3 * time.Second
	warningInterval = 10 * time.Second
)

// waitLog reports why callers keep waiting. It writes at most one line in each warningInterval, however many they are.
type waitLog struct {
	lastWarning atomic.Pointer[time.Time]
}

func (l *waitLog) warnIfDue(waitingSince time.Time, message string, cause error) {
	last := l.lastWarning.Load()
	isDue := time.Since(waitingSince) >= quietWait && (last == nil || time.Since(*last) >= warningInterval)
	if isDue && l.lastWarning.CompareAndSwap(last, new(time.Now())) {
		slog.Warn(message, "error", cause)
	}
}
