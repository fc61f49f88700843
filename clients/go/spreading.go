package conclave

import (
	"context"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
)

const (
	// The first repeats of a call come at a fixed interval, which then doubles. They fit into the time
	// that a default session has left when it notices a silent member.
	repeatInterval = 200 * time.Millisecond
	quickRepeats   = 8
	maxRepeats     = 16

	surveyCalls = 6
	// A survey that found one member is repeated after these times: for an overdue call, and otherwise.
	urgentSurveyAge  = 10 * time.Second
	routineSurveyAge = 5 * time.Minute
)

// spreading records whether a proxy spreads the calls of one connection over several members, as gRPC balancers do.
//
// A probe then says nothing about the member that has a call, so an unanswered call is repeated. Without such a proxy,
// a repeat would only join the same member's queue. The proof is that two members respond to a survey, which is a few
// simultaneous calls. Calls at different times would prove nothing, because gRPC may have reconnected in between.
type spreading struct {
	// found ends when the proof arrives.
	found  context.Context
	report context.CancelFunc

	mu         sync.Mutex
	lastSurvey *survey
}

type survey struct {
	conn        *connection
	began       time.Time
	responses   atomic.Int64
	firstMember atomic.Uint64
}

func newSpreading() *spreading {
	found, report := context.WithCancel(context.Background())
	return &spreading{found: found, report: report}
}

// surveyIfDue starts a survey, unless a complete one is younger than maxAge. It does not wait.
func (c *connection) surveyIfDue(maxAge time.Duration) {
	s := c.spreading
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.found.Err() != nil || s.lastSurvey != nil && !s.lastSurvey.isOutdated(c, maxAge) {
		return
	}

	current := &survey{conn: c, began: time.Now()}
	s.lastSurvey = current
	for range surveyCalls {
		go func() {
			ctx, cancel := context.WithTimeout(c.dialed.Ctx(), urgentSurveyAge)
			defer cancel()
			// This call needs no login, which may itself be waiting for a silent member.
			auth := etcdserverpb.NewAuthClient(c.dialed.ActiveConnection())
			response, err := auth.AuthStatus(withoutTokenFile(ctx), &etcdserverpb.AuthStatusRequest{}, grpc.WaitForReady(false))
			member := response.GetHeader().GetMemberId()
			if member != 0 && !current.firstMember.CompareAndSwap(0, member) && current.firstMember.Load() != member {
				s.report()
			}
			if !transient(err) && ctx.Err() == nil {
				current.responses.Add(1)
			}
		}()
	}
}

func (s *survey) isOutdated(conn *connection, maxAge time.Duration) bool {
	switch responses := s.responses.Load(); {
	case responses == surveyCalls:
		return time.Since(s.began) > maxAge
	case responses == 0 && s.conn == conn:
		// The member is silent or busy, so more calls would not help.
		return time.Since(s.began) > urgentSurveyAge
	default:
		return time.Since(s.began) > repeatInterval
	}
}

// awaitRepeat returns true when a call that was just sent is due to be sent again, or false if ctx ends first.
func (c *connection) awaitRepeat(ctx context.Context, repeats int) bool {
	interval := (repeatInterval + time.Duration(c.probeTime.Load())) << min(max(repeats+1-quickRepeats, 0), quickRepeats)
	// The jitter keeps several callers from falling into step with a balancer's rotation.
	if !pause(ctx, interval+rand.N(interval/4)) {
		return false
	}

	for wait := repeatInterval; ; wait = min(2*wait, urgentSurveyAge) {
		if wait < callOverdue/2 {
			c.surveyIfDue(routineSurveyAge)
		} else {
			c.surveyIfDue(urgentSurveyAge)
		}
		select {
		case <-c.spreading.found.Done():
			return true
		case <-ctx.Done():
			return false
		case <-time.After(wait):
		}
	}
}

// passSilentMembers makes an idempotent call, and repeats it while a balancer may have sent it to a silent member.
// Each repeat waits longer by step, so that a slow cluster gets few copies of each call.
func passSilentMembers[T any](ctx context.Context, conn *connection, step time.Duration, call func(context.Context) (T, error)) (T, error) {
	return race(ctx, func(ctx context.Context, repeats int, repeat func()) (T, error) {
		go func() {
			if pause(ctx, time.Duration(repeats+1)*step) && conn.awaitRepeat(ctx, repeats) {
				repeat()
			}
		}()
		return call(ctx)
	})
}

// race returns the first outcome of any attempt. An attempt starts the next one by calling repeat, and then continues,
// because it may only be slow.
func race[T any](ctx context.Context, attempt func(ctx context.Context, repeats int, repeat func()) (T, error)) (result T, err error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var first sync.Once
	var run func(repeats int)
	run = func(repeats int) {
		value, failure := attempt(ctx, repeats, func() {
			if repeats < maxRepeats && ctx.Err() == nil {
				go run(repeats + 1)
			}
		})
		first.Do(func() {
			result = value
			err = failure
			cancel()
		})
	}

	run(0)
	return result, err
}
