package conclave

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// The package does not look inside a token, so these tests use those of password logins.
const refusedToken = "refused.1"

func validToken(t *testing.T) string {
	admin, _ := connect(t)
	return eventually(t, func(ctx context.Context) (*clientv3.AuthenticateResponse, error) {
		return admin.Authenticate(ctx, "root", "secret")
	}).Token
}

// replaceToken swaps a symbolic link, as Kubernetes does.
func replaceToken(t *testing.T, file TokenFile, content string) {
	stored := filepath.Join(t.TempDir(), "token")
	must(0, os.WriteFile(stored, []byte(content), 0o600))
	must(0, os.Symlink(stored, stored+".link"))
	must(0, os.Rename(stored+".link", string(file)))
}

func connectWithToken(t *testing.T, content string) (*clientv3.Client, TokenFile) {
	file := TokenFile(filepath.Join(t.TempDir(), "token"))
	replaceToken(t, file, content)
	config := clientv3.Config{Endpoints: []string{startBalancer(t, listen("127.0.0.1:0")).Addr().String()}}
	must(0, file.Apply(&config))
	client := must(clientv3.New(config))
	t.Cleanup(func() { _ = client.Close() })
	return client, file
}

func awaitTokens(t *testing.T, client *clientv3.Client, condition func(*tokenSource) bool) {
	t.Helper()
	source := routerOf(client).login.tokens
	eventually(t, func(context.Context) (any, error) {
		source.mu.Lock()
		defer source.mu.Unlock()
		if !condition(source) {
			return nil, errors.New("the tokens are not in the expected state")
		}
		return nil, nil
	})
}

func TestAnUnusableTokenFileIsReported(t *testing.T) {
	file := TokenFile(filepath.Join(t.TempDir(), "token"))
	if err := file.Apply(&clientv3.Config{}); !errors.Is(err, os.ErrNotExist) {
		t.Error(err)
	}
	for content, expected := range map[string]string{
		"\ufeff\r\n":                   "no token",
		"secret\nsecret":               "one token",
		"\xff\xfes\x00":                "ASCII",
		strings.Repeat("secret", 3000): "too large",
	} {
		replaceToken(t, file, content)
		if err := file.Apply(&clientv3.Config{}); err == nil || !strings.Contains(err.Error(), expected) || strings.Contains(err.Error(), "secret") {
			t.Errorf("expected %q, got %v", expected, err)
		}
	}

	replaceToken(t, file, "token")
	if file.Apply(&clientv3.Config{Username: "root"}) == nil {
		t.Error("two logins were accepted")
	}
}

func TestACandidateWaitsForAnAcceptedToken(t *testing.T) {
	t.Parallel()
	client, file := connectWithToken(t, refusedToken)
	ctx := withinAMinute(t)
	if _, err := kvOf(client).Get(ctx, "k"); !errors.Is(err, rpctypes.ErrInvalidAuthToken) || !transient(err) {
		t.Fatal(err)
	}
	first := must(routerOf(client).connect(ctx))
	first.release()
	led := make(chan error, 1)
	go func() {
		led <- Lead(ctx, client, t.Name(), "", Options{TTL: time.Minute}, func(ctx context.Context, lock *Lock) error { return lock.Write(ctx) })
	}()

	select {
	case <-first.inUse.Done():
	case err := <-led:
		t.Fatal("no other member was tried:", err)
	}
	replaceToken(t, file, "\ufeff"+validToken(t)+"\r\n")
	must(0, <-led)
}

func TestARestingClientFallsBackOnItsLastAcceptedToken(t *testing.T) {
	t.Parallel()
	ctx := withinAMinute(t)
	client, file := connectWithToken(t, validToken(t))
	session := must(NewSession(ctx, client, Options{TTL: time.Minute}))
	defer session.Close()
	renewed := validToken(t)
	replaceToken(t, file, renewed)
	awaitTokens(t, client, func(s *tokenSource) bool { return s.newest == renewed && s.isProven })
	replaceToken(t, file, refusedToken)
	awaitTokens(t, client, func(s *tokenSource) bool { return s.fallback == renewed })

	must(0, os.Remove(string(file)))
	session.table.stream.close(errNotServing)
	must(0, must(session.Lock(ctx, t.Name())).Write(ctx))
	must(client.Get(ctx, "k"))
	if response := <-client.Watch(ctx, "k", clientv3.WithCreatedNotify()); !response.Created || response.Err() != nil {
		t.Fatal(response.Err())
	}
}
