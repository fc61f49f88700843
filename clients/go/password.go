package conclave

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"strings"
	"sync/atomic"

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
	// refused is the password of the latest login, if the cluster refused it.
	refused atomic.Pointer[string]
	// accepted is the latest password that worked.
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
	password, err := readPassword(f.path)
	if err != nil {
		// The file may be in the middle of its renewal.
		return status.Error(codes.Unavailable, err.Error())
	}

	err = invoke(ctx, method, &etcdserverpb.AuthenticateRequest{Name: f.user, Password: password}, response, conn, options...)
	// The file can change minutes before the cluster's password does.
	if earlier := f.accepted.Load(); isWrongPassword(err) && earlier != nil && *earlier != password {
		err = invoke(ctx, method, &etcdserverpb.AuthenticateRequest{Name: f.user, Password: *earlier}, response, conn, options...)
		if isWrongPassword(err) {
			// The cluster may have changed to the file's password between the two logins.
			f.accepted.CompareAndSwap(earlier, nil)
			return f.intercept(ctx, method, request, response, conn, invoke, options...)
		}
		password = *earlier
	}

	if err == nil {
		f.accepted.Store(&password)
		f.refused.Store(nil)
	} else if isWrongPassword(err) {
		f.refused.Store(&password)
	}
	return err
}

func (f *passwordFile) isWorthTrying() bool {
	password, err := readPassword(f.path)
	refused := f.refused.Load()
	return err == nil && (refused == nil || *refused != password)
}

func readPassword(path string) (string, error) {
	content, err := readText(path)
	password := strings.TrimRight(string(content), "\r\n")
	if err == nil && password == "" {
		err = fmt.Errorf("conclave: %s contains no password", path)
	}
	return password, err
}

func isWrongPassword(err error) bool { return errors.Is(rpctypes.Error(err), rpctypes.ErrAuthFailed) }

// awaitNewPassword returns false at once unless err is the refusal of a password from a file. Such a password has
// worked before, because clientv3.New logs in. It then waits for the file to change, but only for a few seconds, since
// the cluster's password may change instead. Faster retries would occupy the members with checks of a wrong password.
func awaitNewPassword(ctx context.Context, client *clientv3.Client, err error) bool {
	if !isWrongPassword(err) {
		return false
	}
	file := passwordFileOf(client)
	if file == nil {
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
