package conclave

import (
	"context"
	"fmt"
	"net"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/stats"
)

// traffic counts a client's calls and messages.
type traffic struct{ calls, messages atomic.Int64 }

func (*traffic) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context   { return ctx }
func (*traffic) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context { return ctx }
func (*traffic) HandleConn(context.Context, stats.ConnStats)                       {}

func (t *traffic) HandleRPC(_ context.Context, event stats.RPCStats) {
	switch event.(type) {
	case *stats.Begin:
		t.calls.Add(1)
	case *stats.OutPayload:
		t.messages.Add(1)
	}
}

func TestARestingClientSendsOneHeartbeatForAllSessionsAndNoProbe(t *testing.T) {
	var sent traffic
	client := eventually(t, func(context.Context) (*clientv3.Client, error) {
		return clientv3.New(clientv3.Config{
			Endpoints: strings.Split(os.Getenv("CONCLAVE_ENDPOINTS"), ","), Username: "root", Password: "secret",
			DialOptions: []grpc.DialOption{grpc.WithStatsHandler(&sent)},
		})
	})
	defer client.Close()

	var locks []*Lock
	for number := range 5 {
		must(NewRegistration(t.Context(), client, "resting", Instance{Address: fmt.Sprint("app.test:", number+1)}, Options{}))
		session := must(NewSession(t.Context(), client, Options{}))
		locks = append(locks, must(session.Lock(t.Context(), fmt.Sprint(t.Name(), number))))
	}

	// The period is longer than one promise, and than the interval of probes.
	eventually(t, func(context.Context) (any, error) {
		sent.calls.Store(0)
		sent.messages.Store(0)
		time.Sleep(6 * time.Second)
		if sent.calls.Load() > 0 || sent.messages.Load() > 7 {
			return nil, fmt.Errorf("%d calls and %d messages", sent.calls.Load(), sent.messages.Load())
		}
		return nil, nil
	})
	for _, lock := range locks {
		must(0, lock.Context().Err())
	}
}

func TestALongerSessionSendsFewerHeartbeats(t *testing.T) {
	t.Parallel()
	var sent traffic
	client := connectTo(t, startBalancer(t, listen("127.0.0.1:0")).Addr().String(), grpc.WithStatsHandler(&sent))
	defer must(NewSession(withinAMinute(t), client, Options{TTL: 30 * time.Second})).Close()

	eventually(t, func(context.Context) (any, error) {
		sent.messages.Store(0)
		time.Sleep(5 * time.Second)
		if messages := sent.messages.Load(); messages < 1 || messages > 2 {
			return nil, fmt.Errorf("%d messages", messages)
		}
		return nil, nil
	})
}

func TestLongerSessionsOfOneConnectionOutlastAnOutageOfHalfAGracePeriod(t *testing.T) {
	t.Parallel()
	const grace = 20 * time.Second
	ctx := withinAMinute(t)
	front := startBalancer(t, listen("127.0.0.1:0"))
	client := connectTo(t, front.Addr().String())
	var locks []*Lock
	for number, options := range []Options{{TTL: 2 * grace}, {TTL: 3 * grace}} {
		session := must(NewSession(ctx, client, options))
		defer session.Close()
		locks = append(locks, must(session.Lock(ctx, fmt.Sprint(t.Name(), number))))
	}

	// The worst moment is just before a heartbeat.
	time.Sleep(heartbeatInterval(locks[0].session.options) * 9 / 10)
	front.silence(1000)
	time.Sleep(grace / 2)
	front.silence(0)
	for number, lock := range locks {
		must(lock.session.Lock(ctx, fmt.Sprint(t.Name(), "-after", number)))
		must(0, context.Cause(lock.Context()))
	}
}

func TestHeartbeatsGatherOnAGridAndKeepTheirRate(t *testing.T) {
	t.Parallel()
	const interval, spacing, lateness = time.Second, 100 * time.Millisecond, 300 * time.Microsecond
	for _, step := range []time.Duration{0, 30 * time.Millisecond, -30 * time.Millisecond, time.Hour + spacing/10, -time.Hour - spacing/10} {
		for phase := time.Duration(0); phase < interval; phase += 7 * time.Millisecond {
			wall := time.Unix(1_800_000_000, 0).Add(phase)
			var saved time.Duration
			for number := range 100 {
				wait := heartbeatWait(interval, wall)
				if wait > interval || wait < interval-spacing {
					t.Fatalf("at %v, the wait is %v", wall, wait)
				}
				saved += interval - wait - lateness
				if wall = wall.Add(wait + lateness); number == 50 {
					wall = wall.Add(step)
				}
			}
			if offset := time.Duration(wall.UnixNano()) % spacing; offset != lateness || saved > 2*spacing {
				t.Fatalf("phase %v, step %v: the last heartbeat is %v off the grid, and %v early", phase, step, offset, saved)
			}
		}
	}
}

func TestASlowWallClockAddsAlmostNoHeartbeats(t *testing.T) {
	t.Parallel()
	wall := time.Unix(1_800_000_000, 0)
	var elapsed time.Duration
	for range 1000 {
		wait := heartbeatWait(time.Second, wall)
		elapsed += wait
		wall = wall.Add(wait - wait/10_000)
	}
	if elapsed < 995*time.Second {
		t.Errorf("1000 heartbeats took %v", elapsed)
	}
}

func TestASessionsHeartbeatIsDueOnTheGrid(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		alone := newParticipant(&heartbeatGroup{}, nil, Options{TTL: 10 * time.Second, Grace: 5 * time.Second})
		time.Sleep(130 * time.Millisecond)
		alone.awaitDue(t.Context(), time.Now().Add(-10*time.Millisecond))
		if now := time.Now(); now.Second() != 1 || now.Nanosecond() != 100_000_000 {
			t.Error(now)
		}
	})
}

// newTeam returns a sender, and streams that have each had one promise from it.
func newTeam(t *testing.T, size int) (sender *participant, others []*participant) {
	group := &heartbeatGroup{}
	for range size + 1 {
		joined := newParticipant(group, newLockTable(t.Context()), Options{TTL: 10 * time.Second, Grace: 5 * time.Second})
		joined.join(nil)
		others = append(others, joined)
	}
	sender = others[0]
	sender.beginHeartbeat(time.Now().Add(-time.Hour))
	sender.distribute(systemClock.now(), slices.Repeat([]int64{time.Hour.Milliseconds()}, size))
	return sender, others[1:]
}

// countDue returns how many of the streams want a heartbeat of their own, and how many of those know of a silence.
func countDue(streams []*participant) (due, silent int) {
	for _, stream := range streams {
		if remaining, silentSince := stream.timeUntilDue(time.Time{}); remaining <= 0 {
			due++
			if !silentSince.IsZero() {
				silent++
			}
		}
	}
	return due, silent
}

func TestAPauseOfTheProcessWakesOnlyTheSender(t *testing.T) {
	t.Parallel()
	sender, others := newTeam(t, maxOthers)
	if due, _ := countDue(append(others, sender)); due != 1 {
		t.Errorf("%d streams are due an hour after their promise", due)
	}
}

func TestOneStreamTakesOverFromASenderThatEnds(t *testing.T) {
	t.Parallel()
	sender, others := newTeam(t, 3)
	sender.leave(true)
	if due, silent := countDue(others); due != 1 || silent != 0 {
		t.Errorf("%d streams are due, and %d know of a silence", due, silent)
	}
}

func TestASendersSuccessorDoesNotStartTheTimeoutAgain(t *testing.T) {
	t.Parallel()
	sender, others := newTeam(t, 1)
	successor := others[0]
	first := time.Now()
	later := first.Add(time.Second)
	sender.beginHeartbeat(first)
	sender.leave(true)

	successor.beginHeartbeat(later)
	if !successor.waitingSince(later).Equal(first) {
		t.Error("the timeout must count from the first unanswered heartbeat")
	}
	successor.distribute(systemClock.now(), nil)
	successor.beginHeartbeat(later)
	if !successor.waitingSince(later).Equal(later) {
		t.Error("a response must end the timeout")
	}
}

func TestAWholeTeamLearnsThatItsMemberIsSilent(t *testing.T) {
	t.Parallel()
	sender, others := newTeam(t, 3)
	if sender.splitLargeTeam() {
		t.Error("a small team waits longer than a single session")
	}
	sender.leave(false)
	if _, silent := countDue(others); silent != len(others) {
		t.Errorf("%d streams know of the silence", silent)
	}
}

func TestLocksDoNotWaitLongerInALargeTeam(t *testing.T) {
	t.Parallel()
	sender, others := newTeam(t, maxResuming)
	others[0].table.entries[1] = &acquisition{}
	shouldWait := sender.splitLargeTeam()
	_, holders := countDue(others[:1])
	rest, _ := countDue(others[1:])
	if !shouldWait || holders != 1 || rest != 0 {
		t.Errorf("the sender waits: %t; %d holders and %d others were woken", shouldWait, holders, rest)
	}
}

func TestManySessionsAndTheirLocksLeaveASilentMember(t *testing.T) {
	t.Parallel()
	ctx := withinAMinute(t)
	options := Options{TTL: 30 * time.Second}
	front := startBalancer(t, listen("127.0.0.1:0"))
	sessions := openSessions(t, connectTo(t, front.Addr().String()), 2*maxResuming, options)
	lock := must(sessions[0].Lock(ctx, t.Name()))
	time.Sleep(2 * heartbeatInterval(options))

	front.silence(0)
	time.Sleep(options.TTL / 2)
	for number, session := range sessions {
		must(session.Lock(ctx, fmt.Sprint(t.Name(), "-after", number)))
	}
	must(0, context.Cause(lock.Context()))
}

// burstListener records the most bytes that a client has received without sending anything.
type burstListener struct {
	net.Listener
	longest atomic.Int64
}

type burstConn struct {
	net.Conn
	current atomic.Int64
	longest *atomic.Int64
}

func (l *burstListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	return &burstConn{Conn: conn, longest: &l.longest}, err
}

func (c *burstConn) Read(data []byte) (int, error) {
	defer c.current.Store(0)
	return c.Conn.Read(data)
}

func (c *burstConn) Write(data []byte) (int, error) {
	c.longest.Store(max(c.longest.Load(), c.current.Add(int64(len(data)))))
	return c.Conn.Write(data)
}

func TestLittleOfALargeResponseQueuesAheadOfAHeartbeat(t *testing.T) {
	t.Parallel()
	writer, session := connect(t)
	must(session.Campaign(withinAMinute(t), t.Name(), "small"))
	leader := eventually(t, func(ctx context.Context) (*clientv3.GetResponse, error) {
		return writer.Get(ctx, t.Name()+"/", clientv3.WithPrefix())
	}).Kvs[0]
	eventually(t, func(ctx context.Context) (*clientv3.PutResponse, error) {
		return writer.Put(ctx, string(leader.Key), strings.Repeat("x", 1<<20), clientv3.WithIgnoreLease())
	})

	link := &burstListener{Listener: listen("127.0.0.1:0")}
	value, _, err := Leader(withinAMinute(t), connectTo(t, startBalancer(t, link).Addr().String()), t.Name())
	if err != nil || len(value) != 1<<20 || link.longest.Load() > 128<<10 {
		t.Fatal(err, len(value), link.longest.Load())
	}
}
