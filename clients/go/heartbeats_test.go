package conclave

import (
	"context"
	"fmt"
	"os"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/stats"
)

// traffic counts a client's calls and messages.
type traffic struct{ calls, messages atomic.Int64 }

func (*traffic) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context   { return ctx }
func (*traffic) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context { return ctx }
func (*traffic) HandleConn(context.Context, stats.ConnStats)                       {}

func (t *traffic) HandleRPC(_ context.Context, event stats.RPCStats) {
	switch event.(type) {
	case *stats.Begin:
		t.calls.Add(1)
	case *stats.OutPayload:
		t.messages.Add(1)
	}
}

func TestARestingClientSendsOneHeartbeatForAllSessionsAndNoProbe(t *testing.T) {
	var sent traffic
	client := eventually(t, func(context.Context) (*clientv3.Client, error) {
		return clientv3.New(clientv3.Config{
			Endpoints: strings.Split(os.Getenv("CONCLAVE_ENDPOINTS"), ","), Username: "root", Password: "secret",
			DialOptions: []grpc.DialOption{grpc.WithStatsHandler(&sent)},
		})
	})
	defer client.Close()

	var locks []*Lock
	for number := range 5 {
		must(NewRegistration(t.Context(), client, "resting", Instance{Address: fmt.Sprint("app.test:", number+1)}, Options{}))
		session := must(NewSession(t.Context(), client, Options{}))
		locks = append(locks, must(session.Lock(t.Context(), fmt.Sprint(t.Name(), number))))
	}

	// The heartbeats take a few rounds to join. The period is longer than one promise, and than the interval of probes.
	eventually(t, func(context.Context) (any, error) {
		sent.calls.Store(0)
		sent.messages.Store(0)
		time.Sleep(6 * time.Second)
		if sent.calls.Load() > 0 || sent.messages.Load() > 7 {
			return nil, fmt.Errorf("%d calls and %d messages", sent.calls.Load(), sent.messages.Load())
		}
		return nil, nil
	})
	for _, lock := range locks {
		must(0, lock.Context().Err())
	}
}
