package conclave

import (
	"context"
	"log/slog"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

const (
	// maxLogins limits the attempts of one call. Each change to users or roles can make a new token stale.
	maxLogins = 10
	// By default, a token expires five minutes after its last use.
	tokenRenewal       = 3 * time.Minute
	tokenRenewalJitter = time.Minute
)

// login has the token that a router's connections share, so that moving to another member needs no password check.
type login struct {
	client *clientv3.Client
	// tokens is nil without a token file. It adds the tokens to the calls itself.
	tokens *tokenSource
	// latest is nil until the client has logged in, and empty if authentication is disabled.
	latest  atomic.Pointer[string]
	renewAt atomic.Pointer[time.Time]
	mu      sync.Mutex
}

// pendingLogin is one Authenticate call. Its outcome may be read once done is closed.
type pendingLogin struct {
	done  chan struct{}
	token string
	err   error
}

func (l *login) hasPassword() bool { return l.client.Username != "" && l.client.Password != "" }

// token logs in on conn if necessary.
func (l *login) token(ctx context.Context, conn *connection) (string, error) {
	if !l.hasPassword() {
		return l.client.Token, nil
	}
	return l.tokenAfter(ctx, conn, nil)
}

// tokenAfter returns a token other than ageing. If there is none, it waits for a login on conn.
func (l *login) tokenAfter(ctx context.Context, conn *connection, ageing *string) (string, error) {
	l.mu.Lock()
	if token := l.latest.Load(); token != nil && token != ageing {
		l.mu.Unlock()
		return *token, nil
	}
	pending := l.startOrJoin(conn)
	l.mu.Unlock()

	select {
	case <-pending.done:
		return pending.token, pending.err
	case <-ctx.Done():
		return "", status.FromContextError(ctx.Err()).Err()
	}
}

// startOrJoin returns the connection's one login. It outlives a caller that gives up, so that the next caller does not
// queue for another password check. It needs the mutex.
func (l *login) startOrJoin(conn *connection) *pendingLogin {
	if conn.pendingLogin != nil {
		return conn.pendingLogin
	}

	pending := &pendingLogin{done: make(chan struct{})}
	conn.pendingLogin = pending
	isRetained := conn.retain()
	go func() {
		if isRetained {
			defer conn.release()
		}
		ctx, cancel := context.WithTimeoutCause(l.client.Ctx(), maxAttemptTimeout, errSilent)
		defer cancel()
		pending.token, pending.err = l.authenticate(ctx, conn)

		l.mu.Lock()
		defer l.mu.Unlock()
		conn.pendingLogin = nil
		close(pending.done)
	}()
	return pending
}

func (l *login) authenticate(ctx context.Context, conn *connection) (string, error) {
	request := &etcdserverpb.AuthenticateRequest{Name: l.client.Username, Password: l.client.Password}
	response, err := firstResponse(ctx, conn, loginCopyDelay, func(ctx context.Context) (*etcdserverpb.AuthenticateResponse, error) {
		return etcdserverpb.NewAuthClient(conn.dialed.ActiveConnection()).Authenticate(withToken(ctx, ""), request)
	})
	if err != nil && rpctypes.Error(err) != rpctypes.ErrAuthNotEnabled {
		conn.observe(ctx, "", err)
		return "", rpctypes.Error(err)
	}
	token := response.GetToken()
	l.latest.Store(&token)
	l.renewAt.Store(nextRenewal())
	return token, nil
}

func nextRenewal() *time.Time { return new(time.Now().Add(tokenRenewal + rand.N(tokenRenewalJitter))) }

// renewIfDue replaces an ageing token in the background. Otherwise all sessions of a failed member would need a
// password check at once, which takes longer than their locks are protected.
func (l *login) renewIfDue(through *router) {
	due := l.renewAt.Load()
	if due == nil || time.Now().Before(*due) || !l.renewAt.CompareAndSwap(due, nextRenewal()) {
		return
	}
	ageing := l.latest.Load()
	go func() {
		ctx, cancel := context.WithTimeout(l.client.Ctx(), maxAttemptTimeout)
		defer cancel()
		_, err := retry(ctx, func(ctx context.Context) (any, error) {
			return nil, through.attempt(ctx, callOverdue, func(ctx context.Context, conn *connection) error {
				_, err := l.tokenAfter(ctx, conn, ageing)
				return err
			})
		})
		if err != nil && l.client.Ctx().Err() == nil {
			slog.Warn("conclave: cannot renew the login", "error", err)
		}
	}()
}

// canClear reports whether a new login may clear an error.
func (l *login) canClear(err error) bool {
	known := rpctypes.Error(err)
	isStale := known == rpctypes.ErrInvalidAuthToken || known == rpctypes.ErrAuthOldRevision || known == rpctypes.ErrUserEmpty
	return l.hasPassword() && (isStale || code(err) == codes.Unauthenticated)
}

// isFileRefused reports whether a member refused a token from the client's token file.
func (l *login) isFileRefused(err error) bool { return l.tokens != nil && isInvalidToken(err) }

// forget drops a token, unless another call has already replaced it.
func (l *login) forget(stale string) {
	if token := l.latest.Load(); token != nil && *token == stale {
		l.latest.CompareAndSwap(token, nil)
	}
}

// withToken returns the context for a call, which also requires a leader.
func withToken(ctx context.Context, token string) context.Context {
	ctx = clientv3.WithRequireLeader(ctx)
	if token == "" {
		return ctx
	}
	return metadata.AppendToOutgoingContext(ctx, rpctypes.TokenFieldNameGRPC, token)
}
