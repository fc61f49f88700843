package main

import (
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
)

// operation is one request of client i; n counts the requests of that client.
type operation func(ctx context.Context, i, n int) error

// recorder keeps the latencies of one client. Each client has its own, so that recording needs no lock.
type recorder struct {
	latencies []time.Duration
	errors    int
	first     error
	timeline  []request
}

func (r *recorder) record(latency time.Duration, err error) {
	if err != nil {
		r.errors++
		if r.first == nil {
			r.first = err
		}
		return
	}
	r.latencies = append(r.latencies, latency)
}

// clock says when the measurement starts and ends, and reads the server's CPU time at both.
type clock struct {
	start time.Time
	end   atomic.Pointer[time.Time]
	ended chan struct{}
	o     options
	used  [2]usage
}

func newClock(o options) *clock {
	c := &clock{start: time.Now().Add(o.warmup), ended: make(chan struct{}), o: o}
	end := c.start.Add(o.duration)
	c.end.Store(&end)
	var once sync.Once
	stop := func() { once.Do(func() { close(c.ended) }) }
	time.AfterFunc(time.Until(end), stop)
	if o.untilEOF {
		go func() {
			_, _ = io.Copy(io.Discard, os.Stdin)
			if now := time.Now(); now.Before(end) {
				c.end.Store(&now)
			}
			stop()
		}()
	}
	return c
}

// over tells whether a time is behind the end of the measurement, as far as that is known.
func (c *clock) over(t time.Time) bool { return t.After(*c.end.Load()) }

// sample blocks until the end of the measurement.
func (c *clock) sample() {
	time.Sleep(time.Until(c.start))
	c.used[0] = soFar(c.o)
	<-c.ended
	c.used[1] = soFar(c.o)
}

// closed runs N clients, each with one request under way.
func closed(ctx context.Context, o options, op operation) (result, error) {
	c := newClock(o)
	recorders := make([]recorder, o.clients)
	var group sync.WaitGroup
	for i := range recorders {
		group.Go(func() {
			for n := 0; ; n++ {
				began := time.Now()
				if c.over(began) {
					return
				}
				err := op(ctx, i, n)
				if ended := time.Now(); ended.After(c.start) && !c.over(ended) {
					recorders[i].record(ended.Sub(began), err)
				}
			}
		})
	}
	c.sample()
	group.Wait()
	return summary(o, c, recorders)
}

// open starts requests at their due times, whatever became of the earlier ones: client i serves every N-th due time, so
// that a slow answer delays later ones of that client, and their wait counts as latency.
func open(ctx context.Context, o options, op operation) (result, error) {
	c := newClock(o)
	recorders := make([]recorder, o.clients)
	interval := time.Second / time.Duration(o.rate)
	zero := time.Now()
	var group sync.WaitGroup
	for i := range recorders {
		group.Go(func() {
			for n := 0; ; n++ {
				due := zero.Add(time.Duration(i+n*o.clients) * interval)
				if c.over(due) {
					return
				}
				time.Sleep(time.Until(due))
				err := op(ctx, i, n)
				if o.untilEOF {
					recorders[i].timeline = append(recorders[i].timeline, completedRequest(due, err))
				}
				if due.After(c.start) {
					recorders[i].record(time.Since(due), err)
				}
			}
		})
	}
	c.sample()
	group.Wait()
	return summary(o, c, recorders)
}

// openAtRandom is like open, but requests arrive as a Poisson process, and any idle client sends the next one.
func openAtRandom(ctx context.Context, o options, op operation) (result, error) {
	// The goroutine that announces arrivals keeps a processor while it sleeps.
	runtime.GOMAXPROCS(runtime.GOMAXPROCS(0) + 1)
	c := newClock(o)
	arrivals := make(chan time.Time)
	go func() {
		defer close(arrivals)
		for due := time.Now(); !c.over(due); {
			sleepUntil(due)
			arrivals <- due
			due = due.Add(time.Duration(rand.ExpFloat64() * float64(time.Second) / float64(o.rate)))
		}
	}()

	recorders := make([]recorder, o.clients)
	var group sync.WaitGroup
	for i := range recorders {
		group.Go(func() {
			n := 0
			for due := range arrivals {
				err := op(ctx, i, n)
				if due.After(c.start) {
					recorders[i].record(time.Since(due), err)
				}
				n++
			}
		})
	}
	c.sample()
	group.Wait()
	return summary(o, c, recorders)
}

// sleepUntil avoids time.Sleep, which can be a millisecond late and would then send requests in bursts.
func sleepUntil(due time.Time) {
	for rest := time.Until(due); rest > 0; rest = time.Until(due) {
		duration := syscall.NsecToTimespec(rest.Nanoseconds())
		_ = syscall.Nanosleep(&duration, nil) // After a signal, the loop sleeps again.
	}
}

func drive(ctx context.Context, o options, op operation) (result, error) {
	if o.rate > 0 && o.isRandom {
		return openAtRandom(ctx, o, op)
	}
	if o.rate > 0 {
		return open(ctx, o, op)
	}
	return closed(ctx, o, op)
}

func summary(o options, c *clock, recorders []recorder) (result, error) {
	var all []time.Duration
	r := result{Load: o.load, Clients: o.clients, Rate: o.rate, Seconds: c.end.Load().Sub(c.start).Seconds()}
	var first error
	for _, rec := range recorders {
		all = append(all, rec.latencies...)
		r.Errors += rec.errors
		r.Timeline = append(r.Timeline, rec.timeline...)
		if first == nil {
			first = rec.first
		}
	}
	if len(all) == 0 && first == nil {
		return r, fmt.Errorf("no request ended within the measurement of %v", o.duration)
	}
	if len(all) == 0 {
		return r, fmt.Errorf("not one request succeeded: %w", first)
	}
	slices.Sort(all)
	at := func(q float64) float64 {
		return float64(all[min(len(all)-1, int(q*float64(len(all))))].Microseconds()) / 1000
	}
	r.Ops = len(all)
	r.OpsPerSec = float64(len(all)) / r.Seconds
	r.P50, r.P99, r.P999, r.Max = at(0.5), at(0.99), at(0.999), at(1)
	r.charge(c.used[0], c.used[1])
	if o.latencies {
		r.Latencies = all
	}
	return r, nil
}

// once measures work that is done when it is done, and counts as so many operations.
func once(o options, ops int, work func() error) (result, error) {
	began, before := time.Now(), soFar(o)
	err := work()
	r := result{Load: o.load, Clients: o.clients, Ops: ops, Seconds: time.Since(began).Seconds()}
	r.OpsPerSec = float64(ops) / r.Seconds
	r.charge(before, soFar(o))
	return r, err
}

// everySecond does work beside a load, from now until it is stopped or fails.
func everySecond(work func() error) (stop func() error) {
	stopped, outcome := make(chan struct{}), make(chan error)
	go func() {
		for ticks := time.Tick(time.Second); ; {
			if err := work(); err != nil {
				outcome <- err
				return
			}
			select {
			case <-ticks:
			case <-stopped:
				outcome <- nil
				return
			}
		}
	}()
	return func() error {
		close(stopped)
		return <-outcome
	}
}

// usage is what the kernel has counted.
type usage struct {
	servers, own time.Duration
	written      int
}

func soFar(o options) usage {
	u := usage{servers: cpuTimes(o.statFile), own: cpuTime("/proc/self/stat")}
	// The seventh figure, in sectors of 512 bytes whatever the disk's own are.
	if text, err := os.ReadFile(o.diskFile); err == nil {
		sectors, _ := strconv.Atoi(strings.Fields(string(text))[6])
		u.written = 512 * sectors
	}
	return u
}

func (r *result) charge(before, after usage) {
	r.CPUMicros = float64((after.servers - before.servers).Microseconds()) / float64(r.Ops)
	r.OwnMicros = float64((after.own - before.own).Microseconds()) / float64(r.Ops)
	r.Written = float64(after.written-before.written) / float64(r.Ops)
}

// cpuTimes is the sum over several processes.
func cpuTimes(stats string) (sum time.Duration) {
	for _, stat := range strings.Split(stats, ",") {
		sum += cpuTime(stat)
	}
	return sum
}

// cpuTime is user plus system time of a process, from its stat file; the kernel counts in hundredths of a second.
func cpuTime(stat string) time.Duration {
	if stat == "" {
		return 0
	}
	text, err := os.ReadFile(stat)
	if err != nil {
		return 0
	}
	// The name in parentheses may hold spaces; the fields after it are counted from 3.
	fields := strings.Fields(string(text)[strings.LastIndexByte(string(text), ')')+1:])
	ticks := 0
	for _, f := range fields[11:13] {
		n, _ := strconv.Atoi(f)
		ticks += n
	}
	return time.Duration(ticks) * 10 * time.Millisecond
}
