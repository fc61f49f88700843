package conclave

import (
	"context"
	"fmt"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/conclave-dev/conclave/clients/go/conclavev1"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/stats"
)

// delayingListener delays its writes, and can break their connections.
type delayingListener struct {
	net.Listener
	delay atomic.Int64
	conns sync.Map
}

type delayingConn struct {
	net.Conn
	delay *atomic.Int64
}

func (l *delayingListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	l.conns.Store(conn, true)
	return delayingConn{conn, &l.delay}, nil
}

func (l *delayingListener) breakConnections() {
	for conn := range l.conns.Range {
		_ = conn.(net.Conn).Close()
	}
}

func (c delayingConn) Write(data []byte) (int, error) {
	time.Sleep(time.Duration(c.delay.Load()))
	return c.Conn.Write(data)
}

func openSessions(t *testing.T, client *clientv3.Client, count int, options Options) []*Session {
	ctx := withinAMinute(t)
	sessions := make([]*Session, count)
	var opening sync.WaitGroup
	for number := range sessions {
		opening.Go(func() { sessions[number] = must(NewSession(ctx, client, options)) })
	}
	opening.Wait()
	return sessions
}

func TestLatePromisesDoNotMakeEverySessionSendHeartbeats(t *testing.T) {
	t.Parallel()
	const count = maxOthers + 50
	options := Options{TTL: 30 * time.Second, Grace: 15 * time.Second}
	var sent traffic
	link := &delayingListener{Listener: listen("127.0.0.1:0")}
	client := connectTo(t, startBalancer(t, link).Addr().String(), grpc.WithStatsHandler(&sent))
	sessions := openSessions(t, client, count, options)

	eventually(t, func(context.Context) (any, error) {
		// The sessions first need a promise that is in time.
		link.delay.Store(0)
		time.Sleep(2 * heartbeatInterval(options))

		link.delay.Store(int64(400 * time.Millisecond))
		sent.messages.Store(0)
		time.Sleep(2 * heartbeatInterval(options))
		if messages := sent.messages.Load(); messages > count/10 {
			return nil, fmt.Errorf("%d messages", messages)
		}
		return nil, nil
	})
	for _, session := range sessions {
		must(0, session.Err())
	}
}

// starts counts the session streams that wait for their first response, and those that got it.
type starts struct {
	traffic
	mu                      sync.Mutex
	waiting, peak, answered int
}

type firstOutcome struct{}

func (s *starts) TagRPC(ctx context.Context, call *stats.RPCTagInfo) context.Context {
	if !strings.HasSuffix(call.FullMethodName, "LockSession/Run") {
		return ctx
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.waiting++
	s.peak = max(s.peak, s.waiting)
	return context.WithValue(ctx, firstOutcome{}, new(sync.Once))
}

func (s *starts) HandleRPC(ctx context.Context, event stats.RPCStats) {
	first, isSession := ctx.Value(firstOutcome{}).(*sync.Once)
	_, isAnswer := event.(*stats.InPayload)
	if _, isEnd := event.(*stats.End); !isSession || !isAnswer && !isEnd {
		return
	}
	first.Do(func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.waiting--
		if isAnswer {
			s.answered++
		}
	})
}

// take returns the peak and the number of answered streams, and resets both.
func (s *starts) take() (peak, answered int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	defer func() { s.peak, s.answered = 0, 0 }()
	return s.peak, s.answered
}

func TestManySessionsResumeAFewAtATime(t *testing.T) {
	t.Parallel()
	const count = 8 * maxResuming
	var streams starts
	link := &delayingListener{Listener: listen("127.0.0.1:0")}
	client := connectTo(t, startBalancer(t, link).Addr().String(), grpc.WithStatsHandler(&streams))
	sessions := openSessions(t, client, count, Options{TTL: 10 * time.Minute})
	streams.take()

	link.delay.Store(int64(50 * time.Millisecond))
	link.breakConnections()
	resumed := 0
	eventually(t, func(context.Context) (any, error) {
		peak, answered := streams.take()
		// gRPC can report the end of a failed attempt after the next has begun.
		if peak > 2*maxResuming {
			t.Fatalf("%d sessions resumed at once", peak)
		}
		if resumed += answered; resumed < count {
			return nil, fmt.Errorf("%d sessions have resumed", resumed)
		}
		return nil, nil
	})
	for _, session := range sessions {
		must(0, session.Err())
	}
}

func TestASessionWithAShortGracePeriodTakesNoTurn(t *testing.T) {
	t.Parallel()
	for grace, expected := range map[time.Duration]bool{600 * time.Millisecond: false, time.Hour: true} {
		session := &Session{
			router:  &router{resuming: make(chan struct{}, 1)},
			options: Options{TTL: 2 * time.Hour, Grace: grace},
			table:   newLockTable(t.Context()),
		}
		if session.awaitTurn(t.Context(), time.Now()); session.hasTurn != expected {
			t.Error(grace, session.hasTurn)
		}
	}
}

func TestALockThatIsRequestedMeanwhileEndsTheWaitForATurn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		session := &Session{
			router:  &router{resuming: make(chan struct{})},
			options: Options{TTL: 2 * time.Hour, Grace: time.Hour},
			table:   newLockTable(t.Context()),
		}
		session.table.stream = newStream(t.Context(), session.table)
		began := time.Now()
		time.AfterFunc(time.Second, func() { must(session.table.acquire(&pb.AcquireLock{Name: []byte("l")})) })

		session.awaitTurn(t.Context(), began)
		if waited := time.Since(began); waited != time.Second || session.hasTurn {
			t.Error(waited, session.hasTurn)
		}
	})
}
