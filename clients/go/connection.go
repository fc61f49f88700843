package conclave

import (
	"context"
	"io"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"
)

const (
	// A dial that finds a member without a leader waits for the election.
	electionProbes     = 8
	electionProbePause = 200 * time.Millisecond
	probeInterval      = 3 * time.Second
	probeTimeout       = 3 * time.Second
)

var errNotServing = status.Error(codes.Unavailable, "conclave: the member is not serving")

// connection leads to one address. Its calls carry the client's token, and require a leader.
type connection struct {
	target target
	dialed *clientv3.Client
	login  *login
	// pendingLogin is guarded by the mutex of login.
	pendingLogin *pendingLogin
	// leave ends inUse. The connection then gets no new callers, and its watches end. Its other calls continue.
	inUse  context.Context
	leave  context.CancelFunc
	chosen time.Time
	// users counts the callers, and one more until the connection is left. The last one closes it.
	users      atomic.Int64
	watches    atomic.Int64
	heartbeats heartbeatGroup
	// suspect asks for a probe.
	suspect chan struct{}
	// isRetired means that the connection stays in use only for its watches.
	isRetired atomic.Bool
	balancer  *balancerDetector
	transfers transfers
}

func newConnection(to target, dialed *clientv3.Client, shared *login, detector *balancerDetector) *connection {
	c := &connection{target: to, dialed: dialed, login: shared, balancer: detector, suspect: make(chan struct{}, 1)}
	c.inUse, c.leave = context.WithCancel(dialed.Ctx())
	c.users.Store(1)
	context.AfterFunc(c.inUse, c.release)
	return c
}

// retain returns false if the connection is closed.
func (c *connection) retain() bool {
	for users := c.users.Load(); users > 0; users = c.users.Load() {
		if c.users.CompareAndSwap(users, users+1) {
			return true
		}
	}
	return false
}

func (c *connection) release() {
	if c.users.Add(-1) == 0 {
		// Closing can wait for a silent peer.
		go c.dialed.Close()
	}
}

// Invoke makes a call, and repeats it after a new login if the token is stale.
func (c *connection) Invoke(ctx context.Context, method string, request, response any, options ...grpc.CallOption) error {
	for attempt := 1; ; attempt++ {
		token, err := c.login.token(ctx, c)
		if err != nil {
			return err
		}
		err = c.dialed.ActiveConnection().Invoke(withToken(ctx, token), method, request, response, failFast(options)...)
		c.observe(ctx, token, err)
		if !c.login.canClear(err) || attempt == maxLogins {
			return err
		}
	}
}

// NewStream opens a stream.
func (c *connection) NewStream(ctx context.Context, desc *grpc.StreamDesc, method string, options ...grpc.CallOption) (grpc.ClientStream, error) {
	token, err := c.login.token(ctx, c)
	if err != nil {
		return nil, err
	}
	opened, err := c.dialed.ActiveConnection().NewStream(withToken(ctx, token), desc, method, failFast(options)...)
	if err != nil {
		c.observe(ctx, token, err)
		return nil, err
	}
	return observedStream{opened, func(err error) { c.observe(ctx, token, err) }}, nil
}

// failFast overrides etcd's default, with which a call waits for a broken connection to return.
func failFast(options []grpc.CallOption) []grpc.CallOption {
	return append(slices.Clip(options), grpc.WaitForReady(false))
}

type observedStream struct {
	grpc.ClientStream
	observe func(error)
}

func (s observedStream) RecvMsg(message any) error {
	err := s.ClientStream.RecvMsg(message)
	s.observe(err)
	return err
}

// observe draws conclusions about the token and the member from the outcome of a call.
func (c *connection) observe(ctx context.Context, token string, err error) {
	switch {
	case err == nil || err == io.EOF:
	case c.login.canClear(err):
		c.login.forget(token)
	case code(err) == codes.Unavailable || context.Cause(ctx) == errSilent:
		c.leave()
	case code(err) == codes.DeadlineExceeded:
		// The application's deadline may only have been short.
		notify(c.suspect)
	}
}

// probe returns nil if the member responds and has a leader. A rejection counts as a response.
func (c *connection) probe(ctx context.Context) error {
	health := healthpb.NewHealthClient(c.dialed.ActiveConnection())
	response, err := health.Check(clientv3.WithRequireLeader(withoutTokenFile(ctx)), &healthpb.HealthCheckRequest{}, grpc.WaitForReady(false))
	if response.GetStatus() == healthpb.HealthCheckResponse_NOT_SERVING {
		return errNotServing
	}
	if err != nil && (ctx.Err() != nil || transient(err) || strings.HasSuffix(err.Error(), "not supported for learner")) {
		return err
	}
	return nil
}

// probeAnyMember does not blame the connection for one silent member behind a balancer.
func (c *connection) probeAnyMember(ctx context.Context) error {
	_, err := firstResponse(ctx, c, urgentCopyDelay, func(ctx context.Context) (any, error) { return nil, c.probe(ctx) })
	return err
}

func (c *connection) awaitLeader(ctx context.Context) error {
	for probes := 0; ; probes++ {
		err := c.probe(ctx)
		hasResponded := err == errNotServing || strings.HasPrefix(rpctypes.ErrorDesc(err), "etcdserver:")
		if !hasResponded || probes == electionProbes || !pause(ctx, electionProbePause) {
			return err
		}
	}
}

// monitor probes the member after a timeout, and regularly for watches, unless a session's heartbeats prove it.
func (c *connection) monitor() {
	for {
		wait := probeInterval
		if silence := c.heartbeats.silence(); silence < probeInterval {
			wait -= silence
		}

		select {
		case <-c.inUse.Done():
			return
		case <-c.suspect:
		case <-time.After(wait):
			c.maintain()
			if c.watches.Load() == 0 || c.heartbeats.silence() < probeInterval {
				continue
			}
		}
		ctx, cancel := context.WithTimeout(c.inUse, probeTimeout)
		if c.probeAnyMember(ctx) != nil {
			c.leave()
		}
		cancel()
	}
}

// maintain does the connection's periodic work, without waiting for the network.
func (c *connection) maintain() {
	if c.watches.Load() > 0 {
		c.surveyIfDue(routineSurveyAge)
	} else if c.isRetired.Load() {
		c.leave()
	}

	// A resting client must try each new token too. Otherwise its fallback would have expired when it needs one.
	if tokens := c.login.tokens; tokens != nil && tokens.needsProof() {
		go tokens.verify(c.inUse, c.dialed.ActiveConnection())
	}
}
