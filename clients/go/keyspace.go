package conclave

import (
	"context"
	"errors"
	"reflect"
	"strings"
	"sync/atomic"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/namespace"
	"google.golang.org/grpc/codes"
)

// ErrNamespace means that a lock would not exclude the client's other users, so it was not granted.
var ErrNamespace = errors.New("conclave: the client's KV is wrapped in a namespace; set Options.Namespace to the same prefix")

// keyspace relates a session's namespace to the keys that its client sees.
//
// Lock requests bypass client.KV, so the member reports a lock's full key, such as shop/jobs/7/1. If the application
// has wrapped client.KV in the namespace shop/, its transactions must name that key jobs/7/1. The wrapper hides the
// prefix. With a plain KV, or a wrapper that only traces calls, nothing is hidden.
type keyspace struct {
	client *clientv3.Client
	prefix string
	// kv is confined to the namespace.
	kv clientv3.KV
	// hidden is the prefix that the client's KV adds, once that is known.
	hidden atomic.Pointer[string]
}

func newKeyspace(client *clientv3.Client, prefix string) *keyspace {
	k := &keyspace{client: client, prefix: prefix, kv: kvOf(client)}
	if prefix != "" {
		k.kv = routedKV{namespace.NewKV(routerOf(client).kv(), prefix)}
	}
	if hasPlainKV(client) {
		k.hidden.Store(new(string))
	}
	return k
}

// hasPlainKV is false if the application has wrapped the client's KV, or has supplied one without a connection.
func hasPlainKV(client *clientv3.Client) bool {
	return client.ActiveConnection() != nil && reflect.TypeOf(client.KV) == reflect.TypeOf(clientv3.NewKV(client))
}

// kvOf returns a KV with the keys that the client sees. A wrapper is tied to the client's own connection.
func kvOf(client *clientv3.Client) clientv3.KV {
	if hasPlainKV(client) {
		return routerOf(client).kv()
	}
	return client.KV
}

// clientKey returns the key of a held lock as the client sees it. A wrapper cannot be asked for its prefix, so the
// first lock's key is read through the wrapper in both forms: without the session's namespace, and in full.
func (k *keyspace) clientKey(ctx context.Context, stored string) (string, error) {
	if hidden := k.hidden.Load(); hidden != nil {
		return strings.TrimPrefix(stored, *hidden), nil
	}
	for _, hidden := range []string{k.prefix, ""} {
		key := strings.TrimPrefix(stored, hidden)
		found, err := get(ctx, k.client, key)
		if err != nil && code(err) != codes.PermissionDenied {
			return "", err
		}
		if err == nil && len(found.Kvs) > 0 {
			k.hidden.Store(&hidden)
			return key, nil
		}
	}

	// Neither form was found. Either the key is gone, or the wrapper adds a different prefix.
	found, err := get(ctx, routerOf(k.client).kv(), stored)
	if err != nil {
		return "", err
	}
	if len(found.Kvs) == 0 {
		return "", ErrLost
	}
	return "", ErrNamespace
}
