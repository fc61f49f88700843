package conclave

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
)

func TestAPasswordFileIsReadAsInTheOtherClients(t *testing.T) {
	var cases []struct {
		File      string
		Passwords []string
	}
	must(0, json.Unmarshal(must(os.ReadFile("../passwords.json")), &cases))
	path := filepath.Join(t.TempDir(), "password")

	for _, c := range cases {
		must(0, os.WriteFile(path, []byte(c.File), 0o600))
		forms, err := readPassword(path)
		if (err != nil) != (len(c.Passwords) == 0) || err == nil && !slices.Equal(forms.attempts(nil), c.Passwords) {
			t.Errorf("%q: got %q, and %v", c.File, forms.attempts(nil), err)
		}
	}

	must(0, os.WriteFile(path, []byte("caf\xe9"), 0o600))
	if _, err := readPassword(path); err == nil {
		t.Error("a password in Latin-1 was accepted")
	}
}

func TestALoginTriesEachFormOfAPasswordAndRemembersTheRightOne(t *testing.T) {
	file := newPasswordFile(filepath.Join(t.TempDir(), "password"), "app", "original")
	for _, step := range []struct {
		content, stored string
		expected        []string
	}{
		{"a", "wrong", []string{"a"}},
		{"a\n", "a", []string{"a"}},
		{"b\r\n", "a", []string{"b", "b\r\n", "a"}},
		{"b\r\n", "b\r\n", []string{"b", "b\r\n"}},
		{"b\r\n", "b\r\n", []string{"b\r\n"}},
		{"b\r\n", "b", []string{"b\r\n", "b"}},
		{"\ufeffc", "\ufeffc", []string{"c", "\ufeffc"}},
		{"d\n", "wrong", []string{"d", "d\n", "\ufeffc", "d", "d\n"}},
		{"d\n", "wrong", []string{"d", "d\n"}},
	} {
		must(0, os.WriteFile(file.path, []byte(step.content), 0o600))
		var sent []string
		member := func(_ context.Context, _ string, request, _ any, _ *grpc.ClientConn, _ ...grpc.CallOption) error {
			password := request.(*etcdserverpb.AuthenticateRequest).Password
			sent = append(sent, password)
			if password != step.stored {
				return rpctypes.ErrGRPCAuthFailed
			}
			return nil
		}

		err := file.intercept(t.Context(), "", &etcdserverpb.AuthenticateRequest{Name: "app", Password: "original"}, nil, nil, member)
		if !slices.Equal(sent, step.expected) || isWrongPassword(err) != (step.stored == "wrong") {
			t.Fatalf("%q: sent %q, and got %v", step, sent, err)
		}
	}
}

// Each change of a user makes the tokens of other tests stale, so this one does not run in parallel.
func TestALockSurvivesARotationToAPasswordWithALineEnd(t *testing.T) {
	ctx := withinAMinute(t)
	admin, _ := connect(t)
	users := etcdserverpb.NewAuthClient(routerOf(admin))
	name := rand.Text()
	must(users.UserAdd(ctx, &etcdserverpb.AuthUserAddRequest{Name: name, Password: "\ufefffirst\r\n"}))
	must(users.UserGrantRole(ctx, &etcdserverpb.AuthUserGrantRoleRequest{User: name, Role: "root"}))

	files := CredentialFiles{Password: filepath.Join(t.TempDir(), "password")}
	must(0, os.WriteFile(files.Password, []byte("\ufefffirst\r\n"), 0o600))
	config := clientv3.Config{Endpoints: admin.Endpoints(), Username: name}
	must(0, files.Apply(&config))
	client := eventually(t, func(context.Context) (*clientv3.Client, error) { return clientv3.New(config) })
	defer client.Close()
	session := must(NewSession(ctx, client, Options{TTL: time.Minute}))
	defer session.Close()
	held := must(session.Lock(ctx, name))

	must(0, os.WriteFile(files.Password, []byte("second\n"), 0o600))
	must(users.UserChangePassword(ctx, &etcdserverpb.AuthUserChangePasswordRequest{Name: name, Password: "second\n"}))
	session.table.stream.close(errNotServing)
	must(session.Lock(ctx, name+"-later"))
	must(0, held.Write(ctx))
	must(0, context.Cause(held.Context()))
}
