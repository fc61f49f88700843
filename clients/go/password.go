package conclave

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"os"
	"regexp"
	"slices"
	"sync/atomic"
	"unicode/utf8"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// passwordFile is a dial option that puts a file's current content into each login that has the original password.
type passwordFile struct {
	grpc.DialOption
	path, user, original string
	// refused is the file's content at the latest login, if the cluster refused that login.
	refused atomic.Pointer[string]
	// accepted is the latest password that worked, until the cluster refuses it.
	accepted atomic.Pointer[string]
}

func newPasswordFile(path, user, original string) *passwordFile {
	file := &passwordFile{path: path, user: user, original: original}
	file.DialOption = grpc.WithChainUnaryInterceptor(file.intercept)
	return file
}

// passwordFileOf returns nil if the client's password is fixed.
func passwordFileOf(client *clientv3.Client) *passwordFile {
	return dialOptionOf[*passwordFile](client)
}

// refusedPassword returns nil unless the latest login with a password file was refused. Each refusal has its own pointer.
func refusedPassword(client *clientv3.Client) *string {
	if file := passwordFileOf(client); file != nil {
		return file.refused.Load()
	}
	return nil
}

func (f *passwordFile) intercept(ctx context.Context, method string, request, response any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
	login, ok := request.(*etcdserverpb.AuthenticateRequest)
	if !ok || login.Name != f.user || login.Password != f.original {
		return invoke(ctx, method, request, response, conn, options...)
	}
	forms, err := readPassword(f.path)
	if err != nil {
		// The file may be in the middle of its renewal.
		return status.Error(codes.Unavailable, err.Error())
	}

	earlier := f.accepted.Load()
	for _, password := range forms.attempts(earlier) {
		err = invoke(ctx, method, &etcdserverpb.AuthenticateRequest{Name: f.user, Password: password}, response, conn, options...)
		if err == nil {
			f.accepted.Store(&password)
			f.refused.Store(nil)
		}
		if !isWrongPassword(err) {
			return err
		}
		if earlier != nil && password == *earlier {
			f.accepted.CompareAndSwap(earlier, nil)
		}
	}
	f.refused.Store(&forms.exact)
	return err
}

func (f *passwordFile) isWorthTrying() bool {
	forms, err := readPassword(f.path)
	refused := f.refused.Load()
	return err == nil && (refused == nil || *refused != forms.exact)
}

// passwordForms are the two readings of a password file. The cluster may have stored either.
type passwordForms struct {
	// trimmed has no byte order mark and no final line end.
	trimmed, exact string
}

// finalLineEnd includes any blank lines after it. Spaces before it belong to the password.
var finalLineEnd = regexp.MustCompile(`[\r\n][ \t\r\n]*$`)

func readPassword(path string) (passwordForms, error) {
	content, err := os.ReadFile(path)
	if err != nil {
		return passwordForms{}, err
	}
	text, err := decodeText(content)
	if err != nil || !utf8.Valid(content) {
		return passwordForms{}, fmt.Errorf("conclave: the password in %s is not UTF-8", path)
	}

	trimmed := finalLineEnd.ReplaceAllString(text, "")
	if trimmed == "" {
		return passwordForms{}, fmt.Errorf("conclave: %s contains no password", path)
	}
	return passwordForms{trimmed: trimmed, exact: string(content)}, nil
}

// attempts returns the passwords for one login, in order. accepted is the latest one that worked, or nil.
func (p passwordForms) attempts(accepted *string) []string {
	forms := slices.Compact([]string{p.trimmed, p.exact})
	switch {
	case accepted == nil || *accepted == p.trimmed:
		return forms
	case *accepted == p.exact:
		return []string{p.exact, p.trimmed}
	default:
		// The file can change minutes before the cluster's password does, so the previous password follows the new one.
		// If that fails too, the cluster may have changed between the two attempts, so the new one is tried again.
		return slices.Concat(forms, []string{*accepted}, forms)
	}
}

func isWrongPassword(err error) bool { return errors.Is(rpctypes.Error(err), rpctypes.ErrAuthFailed) }

// awaitNewPassword returns false at once unless err is the refusal of a password from a file. Such a password has
// worked before, because clientv3.New logs in. It then waits for the file to change, but only for a few seconds, since
// the cluster's password may change instead. Faster retries would occupy the members with checks of a wrong password.
func awaitNewPassword(ctx context.Context, client *clientv3.Client, err error) bool {
	file := passwordFileOf(client)
	if file == nil || !isWrongPassword(err) {
		return false
	}

	slog.Warn("conclave: login failed; waiting for a new password", "user", file.user, "file", file.path, "error", err)
	ctx, cancel := context.WithTimeout(ctx, maxRejoinPause-rand.N(maxRejoinPause/2))
	defer cancel()
	for pause(ctx, retryPause) {
		if file.isWorthTrying() {
			break
		}
	}
	return true
}
