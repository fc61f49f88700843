package conclave

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
)

const (
	maxTokenFileBytes = 16 << 10
	tokenReadInterval = time.Second
)

// errTokenRefused is transient, because the file or the members' keys may be about to change.
var errTokenRefused = fmt.Errorf("conclave: login failed: %w", rpctypes.ErrInvalidAuthToken)

// TokenFile is the path of a file with a token from an issuer that the cluster trusts, such as a Pod's projected token.
type TokenFile string

// Apply changes config so that all calls of the client follow the file as it is renewed. It fails if the file is
// unusable now. While the cluster refuses the token, this package logs that and retries.
func (f TokenFile) Apply(config *clientv3.Config) error {
	if config.Username != "" || config.Password != "" || config.Token != "" {
		return errors.New("conclave: a token file cannot be combined with Username, Password or Token")
	}
	token, err := f.read()
	if err != nil {
		return err
	}

	source := &tokenSource{file: f, newest: token}
	source.DialOption = grpc.WithChainUnaryInterceptor(source.interceptCall)
	config.DialOptions = append(slices.Clip(config.DialOptions), source, grpc.WithChainStreamInterceptor(source.interceptStream))
	return nil
}

func (f TokenFile) read() (string, error) {
	file, err := os.Open(string(f))
	if err != nil {
		return "", err
	}
	defer file.Close()
	content, err := io.ReadAll(io.LimitReader(file, maxTokenFileBytes+1))
	if err != nil {
		return "", err
	}
	text, err := decodeText(content)
	token := strings.TrimSpace(text)

	switch {
	case err != nil:
		return "", err
	case len(content) > maxTokenFileBytes:
		return "", fmt.Errorf("conclave: %s is too large for a token: the limit is %d bytes", f, maxTokenFileBytes)
	case token == "":
		return "", fmt.Errorf("conclave: %s contains no token", f)
	case strings.ContainsFunc(token, func(r rune) bool { return r <= ' ' || r > '~' }):
		return "", fmt.Errorf("conclave: %s must contain one token in ASCII, without spaces", f)
	}
	return token, nil
}

// tokenSource is a dial option that adds a file's token to each call.
//
// A new token can arrive before the members have its signing key, and they get that key one by one. The last earlier
// token that was accepted therefore remains as a fallback.
type tokenSource struct {
	grpc.DialOption
	file TokenFile

	mu               sync.Mutex
	newest, fallback string
	// isProven is whether any member has accepted newest.
	isProven bool
	// prefersFallback is set if newest was refused more recently than fallback.
	prefersFallback bool
	lastRead        time.Time
	readFailure     error
	lastWarning     time.Time
}

type withoutTokenFileKey struct{}

func withoutTokenFile(ctx context.Context) context.Context {
	return context.WithValue(ctx, withoutTokenFileKey{}, true)
}

func isInvalidToken(err error) bool {
	return errors.Is(rpctypes.Error(err), rpctypes.ErrInvalidAuthToken) || errors.Is(err, rpctypes.ErrGRPCInvalidAuthToken)
}

// next returns the best token that has not been tried, or an empty string.
func (s *tokenSource) next(tried []string) string {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.readIfDue()
	for _, token := range []string{s.newest, s.fallback} {
		if !slices.Contains(tried, token) {
			return token
		}
	}
	return ""
}

// forStream returns the token that is most likely to be accepted, and whether there is another.
func (s *tokenSource) forStream() (token string, hasChoice bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.readIfDue()
	if s.prefersFallback {
		return s.fallback, true
	}
	return s.newest, s.fallback != ""
}

func (s *tokenSource) needsProof() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.readIfDue()
	return !s.isProven
}

// readIfDue keeps the tokens if the file is unusable, as it can be during its renewal. It needs the mutex.
func (s *tokenSource) readIfDue() {
	if time.Since(s.lastRead) < tokenReadInterval {
		return
	}
	token, err := s.file.read()
	s.lastRead = time.Now()
	s.readFailure = err
	if err != nil || token == s.newest {
		return
	}

	if s.isProven {
		s.fallback = s.newest
	}
	s.newest = token
	s.isProven = false
	s.prefersFallback = false
}

// record draws conclusions from the outcome of a call with token.
func (s *tokenSource) record(token string, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err == nil && token == s.newest {
		s.isProven = true
		s.prefersFallback = false
	}
	if !isInvalidToken(err) {
		return
	}

	s.prefersFallback = token == s.newest && s.fallback != ""
	s.lastRead = time.Time{}
	if time.Since(s.lastWarning) > maxRejoinPause {
		s.lastWarning = time.Now()
		slog.Warn("conclave: login failed; the member's log has the cause", "file", s.file, "error", errors.Join(err, s.readFailure))
	}
}

// verify asks a member which token it accepts. interceptCall records the outcome.
func (s *tokenSource) verify(ctx context.Context, conn *grpc.ClientConn) {
	ctx, cancel := context.WithTimeout(ctx, attemptTimeout)
	defer cancel()
	_, _ = etcdserverpb.NewAuthClient(conn).AuthStatus(ctx, &etcdserverpb.AuthStatusRequest{}, grpc.WaitForReady(true))
}

func (s *tokenSource) interceptCall(ctx context.Context, method string, request, response any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption) (err error) {
	if ctx.Value(withoutTokenFileKey{}) != nil {
		return invoke(ctx, method, request, response, conn, options...)
	}

	// A refused call has had no effect, so any call may be repeated.
	var tried []string
	for token := s.next(tried); token != "" && len(tried) < maxLogins; token = s.next(tried) {
		err = invoke(metadata.AppendToOutgoingContext(ctx, rpctypes.TokenFieldNameGRPC, token), method, request, response, conn, options...)
		s.record(token, err)
		if !isInvalidToken(err) {
			break
		}
		tried = append(tried, token)
	}
	return err
}

func (s *tokenSource) interceptStream(ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer, options ...grpc.CallOption) (grpc.ClientStream, error) {
	// A session tries again after a refusal. etcd's watches do not, and they report it in an ordinary response.
	isSession := strings.HasPrefix(method, "/conclave.v1.") && strings.Contains(method, "Session/")
	token, hasChoice := s.forStream()
	if !isSession && (hasChoice || s.needsProof()) {
		s.verify(ctx, conn)
		token, _ = s.forStream()
	}

	opened, err := open(metadata.AppendToOutgoingContext(ctx, rpctypes.TokenFieldNameGRPC, token), desc, conn, method, options...)
	if err != nil || !isSession {
		return opened, err
	}
	var first sync.Once
	return observedStream{opened, func(err error) { first.Do(func() { s.record(token, err) }) }}, nil
}
