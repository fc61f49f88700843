package conclave

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"strings"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/status"
)

// CredentialFiles has the paths of credentials that may be renewed while the program runs. Each is optional.
type CredentialFiles struct {
	// CA, Certificate and Key are PEM files. Without CA, the system's authorities are trusted.
	CA, Certificate, Key string
	// Password contains the password of the Config's Username.
	Password string
}

// Apply changes config so that every connection and login reads the files again. It fails if they are unusable now.
func (f CredentialFiles) Apply(config *clientv3.Config) error {
	options := slices.Clip(config.DialOptions)
	if (f.Certificate == "") != (f.Key == "") {
		return errors.New("conclave: Certificate and Key must be given together")
	}
	if f.CA != "" || f.Certificate != "" {
		current, err := f.readTLS(config.TLS)
		if err != nil {
			return err
		}
		options = append(options, grpc.WithTransportCredentials(renewedTLS{current, f, config.TLS}))
	}

	if f.Password != "" {
		if config.Username == "" {
			return errors.New("conclave: a password file needs a Username")
		}
		password, err := f.readPassword()
		if err != nil {
			return err
		}
		config.Password = password
		options = append(options, grpc.WithChainUnaryInterceptor(f.renewPassword(config.Username, password)))
	}
	config.DialOptions = options
	return nil
}

// renewPassword puts the file's current content into each login that has the original password.
func (f CredentialFiles) renewPassword(user, original string) grpc.UnaryClientInterceptor {
	return func(ctx context.Context, method string, request, response any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
		if login, ok := request.(*etcdserverpb.AuthenticateRequest); ok && login.Name == user && login.Password == original {
			password, err := f.readPassword()
			if err != nil {
				// The file may be in the middle of its renewal.
				return status.Error(codes.Unavailable, err.Error())
			}
			request = &etcdserverpb.AuthenticateRequest{Name: user, Password: password}
		}
		return invoke(ctx, method, request, response, conn, options...)
	}
}

func (f CredentialFiles) readPassword() (string, error) {
	content, err := readText(f.Password)
	password := strings.TrimRight(string(content), "\r\n")
	if err == nil && password == "" {
		err = fmt.Errorf("conclave: %s contains no password", f.Password)
	}
	return password, err
}

// readTLS adds the files' content to a copy of base, which may be nil.
func (f CredentialFiles) readTLS(base *tls.Config) (credentials.TransportCredentials, error) {
	config := cmp.Or(base.Clone(), &tls.Config{})
	if f.CA != "" {
		authorities, err := readText(f.CA)
		if err != nil {
			return nil, err
		}
		config.RootCAs = x509.NewCertPool()
		if !config.RootCAs.AppendCertsFromPEM(authorities) {
			return nil, fmt.Errorf("conclave: %s contains no PEM certificate", f.CA)
		}
	}

	if f.Certificate != "" {
		certificate, certificateErr := readText(f.Certificate)
		key, keyErr := readText(f.Key)
		pair, pairErr := tls.X509KeyPair(certificate, key)
		if err := cmp.Or(certificateErr, keyErr, pairErr); err != nil {
			return nil, fmt.Errorf("conclave: cannot use %s and %s: %w", f.Certificate, f.Key, err)
		}
		config.Certificates = []tls.Certificate{pair}
	}
	return credentials.NewTLS(config), nil
}

func readText(path string) ([]byte, error) {
	content, err := os.ReadFile(path)
	return bytes.TrimPrefix(content, []byte("\ufeff")), err
}

// renewedTLS reads its files for each handshake.
type renewedTLS struct {
	credentials.TransportCredentials
	files CredentialFiles
	base  *tls.Config
}

func (r renewedTLS) ClientHandshake(ctx context.Context, authority string, conn net.Conn) (net.Conn, credentials.AuthInfo, error) {
	current, err := r.files.readTLS(r.base)
	if err != nil {
		return nil, nil, err
	}
	return current.ClientHandshake(ctx, authority, conn)
}

func (r renewedTLS) Clone() credentials.TransportCredentials { return r }
