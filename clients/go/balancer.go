package conclave

import (
	"context"
	"math"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
)

const (
	// The waits before the first copy. About nine urgent attempts fit into the time that a default session has left.
	callCopyDelay   = 500 * time.Millisecond
	urgentCopyDelay = 200 * time.Millisecond
	// Each copy of a login costs a member a slow password check.
	loginCopyDelay = 1200 * time.Millisecond
	// If a third of the calls reach a silent member, all of these do for one call in 59,000.
	maxCopies = 10

	surveyCalls = 6
	// A survey that found one member is repeated after these times: for an overdue call, and otherwise.
	urgentSurveyAge  = 10 * time.Second
	routineSurveyAge = 5 * time.Minute
)

// balancerDetector records whether a gRPC balancer spreads the calls of one connection over several members.
//
// A probe then says nothing about the member that has a call, so an unanswered call gets copies. Without a balancer,
// a copy would only join the same member's queue.
//
// A survey is a few simultaneous calls. Calls at different times would prove nothing, because gRPC may have reconnected
// in between. A survey is split while some of its calls have a response and the others still wait. Either of two
// observations proves a balancer:
//
//   - Two members respond to one survey.
//   - A later survey overtakes a split one, by getting a response while that is still split.
//
// The second is for a balancer that has only one healthy member left. Suppose that it alternates between A and a silent
// B. A answers three calls of a survey, and the other three wait at B. A second later, A answers a call of the next
// survey. A single member would have answered the three older calls first, so they must be at another one.
type balancerDetector struct {
	// found ends when the proof arrives.
	found  context.Context
	report context.CancelFunc

	mu         sync.Mutex
	lastSurvey *survey
	// earlierSurvey is the oldest that may still be split.
	earlierSurvey *survey
}

type survey struct {
	conn        *connection
	began       time.Time
	responses   atomic.Int64
	firstMember atomic.Uint64
	hasFailed   atomic.Bool
}

func newBalancerDetector() *balancerDetector {
	found, report := context.WithCancel(context.Background())
	return &balancerDetector{found: found, report: report}
}

// surveyIfDue starts a survey, unless a complete one is younger than maxAge. It does not wait.
func (c *connection) surveyIfDue(maxAge time.Duration) {
	d := c.balancer
	d.mu.Lock()
	defer d.mu.Unlock()
	if !d.isSurveyDue(c, maxAge) {
		return
	}

	if !d.earlierSurvey.isSplitOn(c) {
		d.earlierSurvey = d.lastSurvey
	}
	d.lastSurvey = &survey{conn: c, began: time.Now()}
	for range surveyCalls {
		go d.lookForProof(d.lastSurvey, d.earlierSurvey)
	}
}

// isSurveyDue needs the mutex.
func (d *balancerDetector) isSurveyDue(conn *connection, maxAge time.Duration) bool {
	if d.found.Err() != nil {
		return false
	}
	// One survey can miss a balancer by chance, and the watches would then get no pings. So a second one follows soon.
	if d.earlierSurvey == nil {
		maxAge = urgentSurveyAge
	}
	return d.lastSurvey == nil || d.lastSurvey.isOutdated(conn, maxAge)
}

// lookForProof makes one call of the current survey, and reports a balancer if the response proves one.
func (d *balancerDetector) lookForProof(current, earlier *survey) {
	member, isAnswered := current.call()
	if !isAnswered {
		return
	}
	if current.isSecondMember(member) || current.overtakes(earlier) {
		d.report()
	}
}

// call makes one of the survey's calls, and counts its outcome. member is 0 if the response is an error.
func (s *survey) call() (member uint64, isAnswered bool) {
	ctx, cancel := context.WithTimeout(s.conn.dialed.Ctx(), urgentSurveyAge)
	defer cancel()
	// This call needs no login, which may itself be waiting for a silent member.
	auth := etcdserverpb.NewAuthClient(s.conn.dialed.ActiveConnection())
	response, err := auth.AuthStatus(withoutTokenFile(ctx), &etcdserverpb.AuthStatusRequest{}, grpc.WaitForReady(false))
	if transient(err) || ctx.Err() != nil {
		s.hasFailed.Store(true)
		return 0, false
	}

	s.responses.Add(1)
	return response.GetHeader().GetMemberId(), true
}

// isSecondMember remembers the first member that responds, and reports whether this is another.
func (s *survey) isSecondMember(member uint64) bool {
	s.firstMember.CompareAndSwap(0, member)
	return member != 0 && member != s.firstMember.Load()
}

// overtakes reports whether earlier, which may be nil, stays split after this survey has got a response.
func (s *survey) overtakes(earlier *survey) bool {
	// One member reorders calls only if they are simultaneous, or briefly when it catches up after a stall.
	time.Sleep(urgentCopyDelay)
	return earlier.isSplitOn(s.conn) && s.began.Sub(earlier.began) >= callCopyDelay
}

// isSplitOn reports whether some of the survey's calls have a response, while the others still wait. s may be nil.
func (s *survey) isSplitOn(conn *connection) bool {
	if s == nil || s.conn != conn || s.hasFailed.Load() {
		return false
	}
	responses := s.responses.Load()
	return 0 < responses && responses < surveyCalls
}

// isOutdated reports whether another survey may follow this one on conn.
func (s *survey) isOutdated(conn *connection, maxAge time.Duration) bool {
	switch responses := s.responses.Load(); {
	case responses == surveyCalls:
		return time.Since(s.began) > maxAge
	case responses == 0 && s.conn == conn:
		// The member is silent or busy, so more calls would not help.
		return time.Since(s.began) > urgentSurveyAge
	default:
		return time.Since(s.began) > urgentCopyDelay
	}
}

// awaitBalancer returns true once a survey has found a balancer, or false if ctx ends first.
func (c *connection) awaitBalancer(ctx context.Context) bool {
	for wait := urgentCopyDelay; ctx.Err() == nil; wait = min(2*wait, urgentSurveyAge) {
		if wait < callOverdue/2 {
			c.surveyIfDue(routineSurveyAge)
		} else {
			c.surveyIfDue(urgentSurveyAge)
		}
		select {
		case <-c.balancer.found.Done():
			return true
		case <-ctx.Done():
		case <-time.After(wait):
		}
	}
	return false
}

// copyDelay returns the wait before the next copy of a call. Each is an eighth longer than the last.
// The jitter keeps several callers from falling into step with a balancer's rotation.
func copyDelay(first time.Duration, copies int) time.Duration {
	delay := time.Duration(float64(first) * math.Pow(9.0/8, float64(copies)))
	return delay*7/8 + rand.N(delay/4)
}

// firstResponse makes an idempotent call, and sends copies while a balancer may have given it to a silent member.
func firstResponse[T any](ctx context.Context, conn *connection, firstDelay time.Duration, call func(context.Context) (T, error)) (T, error) {
	return race(ctx, func(ctx context.Context, copies int, sendCopy func()) (T, error) {
		go func() {
			if pause(ctx, copyDelay(firstDelay, copies)) && conn.awaitBalancer(ctx) {
				sendCopy()
			}
		}()
		return call(ctx)
	})
}

// race returns the first outcome of any attempt. An attempt starts the next one by calling sendCopy, and then continues,
// because it may only be slow.
func race[T any](ctx context.Context, attempt func(ctx context.Context, copies int, sendCopy func()) (T, error)) (result T, err error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var first sync.Once
	var run func(copies int)
	run = func(copies int) {
		value, failure := attempt(ctx, copies, func() {
			if copies+1 < maxCopies && ctx.Err() == nil {
				go run(copies + 1)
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
