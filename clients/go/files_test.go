package conclave

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"iter"
	"net"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// issue writes a new self-signed certificate and its key, and returns a server's settings that use and trust only that.
func issue(path string) *tls.Config {
	public, private, _ := ed25519.GenerateKey(nil)
	template := &x509.Certificate{NotAfter: time.Now().Add(time.Hour), IPAddresses: []net.IP{{127, 0, 0, 1}}}
	both := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: must(x509.CreateCertificate(rand.Reader, template, template, public, private))})
	both = append(both, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: must(x509.MarshalPKCS8PrivateKey(private))})...)
	must(0, os.WriteFile(path, both, 0o600))

	trusted := x509.NewCertPool()
	trusted.AppendCertsFromPEM(both)
	return &tls.Config{
		Certificates: []tls.Certificate{must(tls.X509KeyPair(both, both))},
		ClientCAs:    trusted,
		ClientAuth:   tls.RequireAndVerifyClientCert,
		NextProtos:   []string{"h2"},
	}
}

func TestEachConnectionAndLoginReadsTheFilesAgain(t *testing.T) {
	t.Parallel()
	ctx := withinAMinute(t)
	both := filepath.Join(t.TempDir(), "tls.pem")
	files := CredentialFiles{CA: both, Certificate: both, Key: both, Password: filepath.Join(t.TempDir(), "password")}
	var server atomic.Pointer[tls.Config]
	server.Store(issue(both))
	current := func(*tls.ClientHelloInfo) (*tls.Config, error) { return server.Load(), nil }
	front := startBalancer(t, tls.NewListener(listen("127.0.0.1:0"), &tls.Config{GetConfigForClient: current}))

	config := clientv3.Config{Endpoints: []string{"https://" + front.Addr().String()}, Username: "root"}
	if err := files.Apply(&config); !errors.Is(err, os.ErrNotExist) {
		t.Fatal(err)
	}
	must(0, os.WriteFile(files.Password, []byte("\ufeffsecret\r\n"), 0o600))
	must(0, files.Apply(&config))
	client := eventually(t, func(context.Context) (*clientv3.Client, error) { return clientv3.New(config) })
	defer client.Close()

	server.Store(issue(both))
	must(0, os.WriteFile(files.Password, []byte("changed"), 0o600))
	passwordFileOf(client).accepted.Store(new("revoked"))
	if _, err := Instances(ctx, client, t.Name()); !errors.Is(err, rpctypes.ErrAuthFailed) {
		t.Fatal(err)
	}
}

// connectWith stores root's password in the password file, and logs in with it.
func connectWith(t *testing.T, files CredentialFiles) *clientv3.Client {
	must(0, os.WriteFile(files.Password, []byte("secret"), 0o600))
	config := clientv3.Config{Endpoints: []string{startBalancer(t, listen("127.0.0.1:0")).Addr().String()}, Username: "root"}
	must(0, files.Apply(&config))
	client := eventually(t, func(context.Context) (*clientv3.Client, error) { return clientv3.New(config) })
	t.Cleanup(func() { client.Close() })
	return client
}

func TestASessionAWatchAndARegistrationWaitForANewPassword(t *testing.T) {
	t.Parallel()
	ctx := withinAMinute(t)
	files := CredentialFiles{Password: filepath.Join(t.TempDir(), "password")}
	store := func(password string) { must(0, os.WriteFile(files.Password, []byte(password), 0o600)) }
	client := connectWith(t, files)

	refuseNextLogin := func() {
		store("outdated")
		passwordFileOf(client).accepted.Store(new("revoked"))
		routerOf(client).login.latest.Store(nil)
		go func() {
			for pause(ctx, retryPause) {
				if passwordFileOf(client).refused.Load() != nil {
					store("secret")
					return
				}
			}
		}()
	}

	session := must(NewSession(ctx, client, Options{TTL: time.Minute}))
	defer session.Close()
	refuseNextLogin()
	session.table.stream.close(errNotServing)
	must(session.Lock(ctx, t.Name()+"-lock"))

	refuseNextLogin()
	next, stop := iter.Pull2(WatchInstances(ctx, client, t.Name()))
	expectNext(t, next, nil)
	stop()

	refuseNextLogin()
	must(0, must(NewRegistration(ctx, client, t.Name(), Instance{Address: "a:1"}, Options{TTL: time.Minute})).Drain(0))
}

func TestASessionResumesWhileItsPasswordFileIsAheadOfTheCluster(t *testing.T) {
	t.Parallel()
	ctx := withinAMinute(t)
	files := CredentialFiles{Password: filepath.Join(t.TempDir(), "password")}
	session := must(NewSession(ctx, connectWith(t, files), Options{TTL: time.Minute}))
	defer session.Close()

	must(0, os.WriteFile(files.Password, []byte("future"), 0o600))
	session.router.login.latest.Store(nil)
	session.table.stream.close(errNotServing)
	must(session.Lock(ctx, t.Name()))
}

func TestFirstCallsSucceedWhileThePasswordFileIsAheadOfTheCluster(t *testing.T) {
	t.Parallel()
	ctx := withinAMinute(t)
	files := CredentialFiles{Password: filepath.Join(t.TempDir(), "password")}
	client := connectWith(t, files)
	must(0, os.WriteFile(files.Password, []byte("future"), 0o600))

	// etcd's client logs in for each new stream, and this package for its first call.
	if response := <-client.Watch(ctx, t.Name(), clientv3.WithCreatedNotify()); !response.Created || response.Err() != nil {
		t.Fatal(response.Err())
	}
	must(Instances(ctx, client, t.Name()))
}

func TestLeadRejoinsIfTheWorkHidesThatNoPasswordWorks(t *testing.T) {
	t.Parallel()
	files := CredentialFiles{Password: filepath.Join(t.TempDir(), "password")}
	client := connectWith(t, files)

	terms := 0
	bug := errors.New("a bug in the work")
	work := func(ctx context.Context, _ *Lock) error {
		if terms++; terms > 1 {
			return bug
		}
		must(0, os.WriteFile(files.Password, []byte("outdated"), 0o600))
		passwordFileOf(client).accepted.Store(new("revoked"))
		_, refusal := client.Authenticate(ctx, "root", "secret")
		must(0, os.WriteFile(files.Password, []byte("secret"), 0o600))
		return fmt.Errorf("not saved: %v", refusal)
	}
	if err := Lead(withinAMinute(t), client, t.Name(), "one", Options{TTL: time.Minute}, work); err != bug || terms != 2 {
		t.Fatal(terms, err)
	}
}
