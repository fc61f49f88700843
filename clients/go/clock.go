package conclave

import (
	"sync"
	"time"
)

const (
	wakeCheckInterval = 500 * time.Millisecond
	// Smaller differences between the two clocks can come from reading one after the other.
	minSuspend = 10 * time.Millisecond
)

// instant is a reading of a clock that, unlike Go's monotonic clock, continues while the machine is suspended.
type instant time.Duration

func (i instant) add(duration time.Duration) instant { return i + instant(duration) }

// clock measures the protection of locks. Go's timers stand still during a suspend, so it also tells the tables with
// held locks when the machine has woken. One timer serves all of them.
type clock struct {
	now func() instant

	mu        sync.Mutex
	tables    map[*lockTable]bool
	isRunning bool
}

var systemClock = newClock(readSystemClock)

func newClock(now func() instant) *clock { return &clock{now: now, tables: map[*lockTable]bool{}} }

func (c *clock) until(moment instant) time.Duration { return time.Duration(moment - c.now()) }

func (c *clock) subscribe(table *lockTable) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.tables[table] = true
	if !c.isRunning {
		c.isRunning = true
		go c.reportWakes(c.now(), time.Now())
	}
}

func (c *clock) unsubscribe(table *lockTable) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.tables, table)
}

// reportWakes runs while there are subscribers. Its arguments are the same moment on both clocks.
func (c *clock) reportWakes(last instant, lastMonotonic time.Time) {
	for isRunning := true; isRunning; {
		time.Sleep(wakeCheckInterval)
		now := c.now()
		nowMonotonic := time.Now()
		suspended := time.Duration(now-last) - nowMonotonic.Sub(lastMonotonic)
		last = now
		lastMonotonic = nowMonotonic

		c.mu.Lock()
		if suspended > minSuspend {
			for table := range c.tables {
				go table.stopIfUnprotected()
			}
		}
		isRunning = len(c.tables) > 0
		c.isRunning = isRunning
		c.mu.Unlock()
	}
}
