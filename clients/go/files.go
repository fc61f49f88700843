package conclave

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"slices"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
)

// CredentialFiles has the paths of credentials that may be renewed while the program runs. Each is optional.
type CredentialFiles struct {
	// CA, Certificate and Key are PEM files. Without CA, the system's authorities are trusted.
	CA, Certificate, Key string
	// Password contains the password of the Config's Username. If the cluster refuses it after clientv3.New has
	// succeeded, sessions, candidates, registrations and watches log that, and wait for the file to change.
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
		forms, err := readPassword(f.Password)
		if err != nil {
			return err
		}
		config.Password = forms.trimmed
		options = append(options, newPasswordFile(f.Password, config.Username, config.Password))
	}
	config.DialOptions = options
	return nil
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
		if !config.RootCAs.AppendCertsFromPEM([]byte(authorities)) {
			return nil, fmt.Errorf("conclave: %s contains no PEM certificate", f.CA)
		}
	}

	if f.Certificate != "" {
		certificate, certificateErr := readText(f.Certificate)
		key, keyErr := readText(f.Key)
		pair, pairErr := tls.X509KeyPair([]byte(certificate), []byte(key))
		if err := cmp.Or(certificateErr, keyErr, pairErr); err != nil {
			return nil, fmt.Errorf("conclave: cannot use %s and %s: %w", f.Certificate, f.Key, err)
		}
		config.Certificates = []tls.Certificate{pair}
	}
	return credentials.NewTLS(config), nil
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
