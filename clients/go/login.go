package conclave

import (
	"context"
	"log/slog"
	"math/rand/v2"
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
	// latest is nil until the client has logged in, and empty if authentication is disabled.
	latest  atomic.Pointer[string]
	renewAt atomic.Pointer[time.Time]
}

func (l *login) hasPassword() bool { return l.client.Username != "" && l.client.Password != "" }

// token logs in on conn if necessary.
func (l *login) token(ctx context.Context, conn *connection) (string, error) {
	if !l.hasPassword() {
		return l.client.Token, nil
	}
	select {
	case conn.loggingIn <- struct{}{}:
		defer func() { <-conn.loggingIn }()
	case <-ctx.Done():
		return "", status.FromContextError(ctx.Err()).Err()
	}
	if token := l.latest.Load(); token != nil {
		return *token, nil
	}
	return l.authenticate(ctx, conn)
}

func (l *login) authenticate(ctx context.Context, conn *connection) (string, error) {
	request := &etcdserverpb.AuthenticateRequest{Name: l.client.Username, Password: l.client.Password}
	response, err := etcdserverpb.NewAuthClient(conn.dialed.ActiveConnection()).Authenticate(withToken(ctx, ""), request)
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
	go func() {
		ctx, cancel := context.WithTimeout(l.client.Ctx(), maxAttemptTimeout)
		defer cancel()
		_, err := retry(ctx, func(ctx context.Context) (string, error) {
			conn, err := through.connect(ctx)
			if err != nil {
				return "", err
			}
			defer conn.release()
			return l.authenticate(ctx, conn)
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
