package conclave

import (
	"context"
	"encoding/json"
	"errors"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
)

// Instance describes one instance of a service. etcd's naming package and gRPC resolver read its record.
type Instance struct {
	// Address is where clients call it, as host:port.
	Address string `json:"-"`
	// Weight is its relative share of calls. 0 means the default, 1.
	Weight uint32            `json:"weight,omitempty"`
	Zone   string            `json:"zone,omitempty"`
	Labels map[string]string `json:"labels,omitempty"`
}

// Register keeps an instance registered until ctx ends, and then returns nil. It registers again after
// a lost session or a deleted key, and returns early only for a permanent error.
func Register(ctx context.Context, client *clientv3.Client, service string, instance Instance, options Options) error {
	if service == "" || instance.Address == "" {
		return errors.New("conclave: a registration needs a service name and an address")
	}
	record, err := json.Marshal(map[string]any{"Op": 0, "Addr": instance.Address, "Metadata": instance})
	if err != nil {
		return err
	}
	for {
		session, err := NewSession(ctx, client, options)
		if err == nil {
			err = session.publish(ctx, service+"/"+instance.Address, string(record))
			// If this fails, the record expires.
			_ = session.Close()
		}
		if !pause(ctx, retryPause) {
			return nil
		}
		if !errors.Is(err, ErrLost) && code(err) != codes.NotFound {
			return err
		}
	}
}

func (s *Session) publish(ctx context.Context, key, record string) error {
	put := func(ctx context.Context) (*clientv3.PutResponse, error) {
		return s.client.Put(ctx, key, record, clientv3.WithLease(s.Lease()))
	}
	_, err := retry(ctx, put)
	for err == nil && pause(ctx, 2*checkInterval) {
		if s.ctx.Err() != nil {
			return ErrLost
		}
		var found *clientv3.GetResponse
		if found, err = get(ctx, s.client, key); err == nil && len(found.Kvs) == 0 {
			_, err = retry(ctx, put)
		}
	}
	return err
}
