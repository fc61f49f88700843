package main

import (
	"cmp"
	"context"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	health "google.golang.org/grpc/health/grpc_health_v1"
)

type load struct {
	fill    func(ctx context.Context, clients []*clientv3.Client, o options) error
	measure func(ctx context.Context, clients []*clientv3.Client, o options) (result, error)
}

var loads = map[string]load{
	"echo":          {measure: echo},
	"put":           {measure: put},
	"get":           {fill: fillKeys, measure: get},
	"get-local":     {fill: fillKeys, measure: get},
	"list":          {fill: fillKeys, measure: list},
	"list-churn":    {fill: fillKeys, measure: listChurn},
	"list-all":      {fill: fillKeys, measure: listAll},
	"stream":        {fill: fillKeys, measure: stream},
	"count":         {fill: fillKeys, measure: count},
	"put-compacted": {measure: putCompacted},
	"mixed":         {fill: fillKeys, measure: mixed},
	"update":        {measure: update},
	"nested":        {fill: fillKeys, measure: nested},
	"grow":          {measure: grow},
	"grow-batched":  {measure: grow},
	"overwrite":     {measure: overwrite},
	"watch":         {measure: watch},
	"watch-each":    {measure: watch},
	"catch-up":      {measure: catchUp},
	"grant":         {measure: grant},
	"keepalive":     {measure: keepalive},
	"lock":          {measure: lock},
	"mutex":         {measure: mutex},
	"kubernetes":    {fill: fillCluster, measure: kubernetes},
}

// A list is of this many keys.
const listLimit = 500

// churnRate is the overwrites a second under list-churn: the same for every server, so that lists compare.
const churnRate = 2000

func names() (list []string) {
	for name := range loads {
		list = append(list, name)
	}
	slices.Sort(list)
	return list
}

func key(n int) string { return fmt.Sprintf("bench/%08d", n) }

// value is random, so that no compression makes it cheaper than a real one; each client rewrites its own.
func value(size int) []byte {
	v := make([]byte, 0, size+8)
	for len(v) < size {
		v = binary.LittleEndian.AppendUint64(v, rand.Uint64())
	}
	return v[:size]
}

// fillKeys writes the keys of a load, unless an earlier run has.
func fillKeys(ctx context.Context, clients []*clientv3.Client, o options) error {
	return fillOnce(ctx, clients, key, o.keys, o.value)
}

func fillOnce(ctx context.Context, clients []*clientv3.Client, name func(int) string, keys, size int) error {
	r, err := clients[0].Get(ctx, name(0), clientv3.WithRange(name(keys)), clientv3.WithLimit(1))
	if err != nil || (int(r.Count) == keys && len(r.Kvs[0].Value) == size) {
		return err
	}
	return fill(ctx, clients, name, 0, keys, size, 100)
}

// fill writes the keys [from, to), so many in a transaction, with about a thousand under way.
func fill(ctx context.Context, clients []*clientv3.Client, name func(int) string, from, to, size, together int) error {
	var group sync.WaitGroup
	failures := make([]error, 1000/together)
	for w := range failures {
		group.Go(func() {
			for first := from + w*together; first < to && failures[w] == nil; first += len(failures) * together {
				var puts []clientv3.Op
				for n := first; n < min(first+together, to); n++ {
					puts = append(puts, clientv3.OpPut(name(n), string(value(size))))
				}
				if together > 1 {
					puts = []clientv3.Op{clientv3.OpTxn(nil, puts, nil)}
				}
				_, failures[w] = clients[w%len(clients)].Do(ctx, puts[0])
			}
		})
	}
	group.Wait()
	return cmp.Or(failures...)
}

// singly is how many keys of a store that grows have a revision each; the rest would take too long that way.
const singly = 1_000_000

// grow adds keys, in their order, until there are o.keys. An operation is a key.
func grow(ctx context.Context, clients []*clientv3.Client, o options) (result, error) {
	r, err := clients[0].Get(ctx, "bench/", clientv3.WithPrefix(), clientv3.WithCountOnly())
	if err != nil {
		return result{}, err
	}
	from, singles := int(r.Count), singly
	if o.load == "grow-batched" {
		singles = 0
	}
	return once(o, o.keys-from, func() error {
		if err := fill(ctx, clients, key, from, min(singles, o.keys), o.value, 1); err != nil {
			return err
		}
		return fill(ctx, clients, key, max(singles, from), o.keys, o.value, 100)
	})
}

// overwrite puts every key again. It advances through many ranges at once, like writers in different namespaces.
func overwrite(ctx context.Context, clients []*clientv3.Client, o options) (result, error) {
	const ranges = 97
	length := (o.keys + ranges - 1) / ranges
	name := func(n int) string { return key((n%ranges*length + n/ranges) % o.keys) }
	return once(o, ranges*length, func() error { return fill(ctx, clients, name, 0, ranges*length, o.value, 1) })
}

// echo is the cheapest call that there is, a health check: what gRPC costs, and nothing else.
func echo(ctx context.Context, clients []*clientv3.Client, o options) (result, error) {
	return drive(ctx, o, func(ctx context.Context, i, n int) error {
		_, err := health.NewHealthClient(clients[i%len(clients)].ActiveConnection()).Check(ctx, &health.HealthCheckRequest{})
		return err
	})
}

func put(ctx context.Context, clients []*clientv3.Client, o options) (result, error) {
	values := make([][]byte, o.clients)
	for i := range values {
		values[i] = value(o.value)
	}
	return drive(ctx, o, func(ctx context.Context, i, n int) error {
		binary.BigEndian.PutUint64(values[i], rand.Uint64())
		_, err := clients[i%len(clients)].Put(ctx, key(rand.IntN(o.keys)), string(values[i]))
		return err
	})
}

func get(ctx context.Context, clients []*clientv3.Client, o options) (result, error) {
	var opts []clientv3.OpOption
	if strings.HasSuffix(o.load, "-local") {
		opts = append(opts, clientv3.WithSerializable())
	}
	return drive(ctx, o, func(ctx context.Context, i, n int) error {
		r, err := clients[i%len(clients)].Get(ctx, key(rand.IntN(o.keys)), opts...)
		if err == nil && len(r.Kvs) != 1 {
			return fmt.Errorf("a get found %d keys", len(r.Kvs))
		}
		return err
	})
}

func list(ctx context.Context, clients []*clientv3.Client, o options) (result, error) {
	want := min(listLimit, o.keys)
	return drive(ctx, o, func(ctx context.Context, i, n int) error {
		from := key(rand.IntN(max(1, o.keys-want)))
		r, err := clients[i%len(clients)].Get(ctx, from, clientv3.WithRange("bench0"), clientv3.WithLimit(int64(want)))
		if err == nil && len(r.Kvs) != want {
			return fmt.Errorf("a list found %d keys, not %d", len(r.Kvs), want)
		}
		return err
	})
}

// whole is a load whose operation tells how many of all keys it found.
func whole(ctx context.Context, clients []*clientv3.Client, o options, read func(*clientv3.Client, clientv3.OpOption) (int, error)) (result, error) {
	return drive(ctx, o, func(ctx context.Context, i, n int) error {
		found, err := read(clients[i%len(clients)], clientv3.WithRange(key(o.keys)))
		if err == nil && found != o.keys {
			return fmt.Errorf("found %d keys, not %d", found, o.keys)
		}
		return err
	})
}

func listAll(ctx context.Context, clients []*clientv3.Client, o options) (result, error) {
	return whole(ctx, clients, o, func(c *clientv3.Client, all clientv3.OpOption) (int, error) {
		r, err := c.Get(ctx, key(0), all)
		return len((*pb.RangeResponse)(r).GetKvs()), err
	})
}

func count(ctx context.Context, clients []*clientv3.Client, o options) (result, error) {
	return whole(ctx, clients, o, func(c *clientv3.Client, all clientv3.OpOption) (int, error) {
		r, err := c.Get(ctx, key(0), all, clientv3.WithCountOnly())
		return int((*pb.RangeResponse)(r).GetCount()), err
	})
}

func stream(ctx context.Context, clients []*clientv3.Client, o options) (result, error) {
	return whole(ctx, clients, o, func(c *clientv3.Client, all clientv3.OpOption) (found int, err error) {
		pieces, err := c.GetStream(ctx, key(0), all)
		if err != nil {
			return 0, err
		}
		for piece := range pieces {
			found, err = found+len(piece.GetKvs()), piece.Err()
		}
		return found, err
	})
}

// putCompacted puts while all history is compacted every second.
func putCompacted(ctx context.Context, clients []*clientv3.Client, o options) (result, error) {
	stop := everySecond(func() error {
		r, err := clients[0].Put(ctx, key(0), string(value(o.value)))
		if err == nil {
			_, err = clients[0].Compact(ctx, r.Header.Revision, clientv3.WithCompactPhysical())
		}
		return err
	})
	r, err := put(ctx, clients, o)
	return r, cmp.Or(err, stop())
}

// mixed is nine gets to a put.
func mixed(ctx context.Context, clients []*clientv3.Client, o options) (result, error) {
	return drive(ctx, o, func(ctx context.Context, i, n int) error {
		op := clientv3.OpGet(key(rand.IntN(o.keys)))
		if rand.IntN(10) == 0 {
			op = clientv3.OpPut(key(rand.IntN(o.keys)), string(value(o.value)))
		}
		_, err := clients[i%len(clients)].Do(ctx, op)
		return err
	})
}

// nested compares one key, and inside that another, which it reads and writes.
func nested(ctx context.Context, clients []*clientv3.Client, o options) (result, error) {
	exists := func(key string) clientv3.Cmp { return clientv3.Compare(clientv3.Version(key), ">", 0) }
	return drive(ctx, o, func(ctx context.Context, i, n int) error {
		outer, inner := key(rand.IntN(o.keys)), key(rand.IntN(o.keys))
		both := []clientv3.Op{clientv3.OpGet(inner), clientv3.OpPut(inner, string(value(o.value)))}
		r, err := clients[i%len(clients)].Txn(ctx).If(exists(outer)).Then(clientv3.OpTxn([]clientv3.Cmp{exists(inner)}, both, nil)).Commit()
		if err == nil && !(r.Succeeded && r.Responses[0].GetResponseTxn().Succeeded) {
			return fmt.Errorf("%s or %s is missing", outer, inner)
		}
		return err
	})
}

func grant(ctx context.Context, clients []*clientv3.Client, o options) (result, error) {
	return drive(ctx, o, func(ctx context.Context, i, n int) error {
		_, err := clients[i%len(clients)].Grant(ctx, 3600)
		return err
	})
}

// keepalive has each client renew a lease on a stream of its own.
func keepalive(ctx context.Context, clients []*clientv3.Client, o options) (result, error) {
	ids, streams := make([]int64, o.clients), make([]pb.Lease_LeaseKeepAliveClient, o.clients)
	for i := range streams {
		c := clients[i%len(clients)]
		lease, err := c.Grant(ctx, 3600)
		if err != nil {
			return result{}, err
		}
		ids[i] = int64(lease.ID)
		if streams[i], err = pb.NewLeaseClient(c.ActiveConnection()).LeaseKeepAlive(ctx); err != nil {
			return result{}, err
		}
	}
	return drive(ctx, o, func(ctx context.Context, i, n int) error {
		if err := streams[i].Send(&pb.LeaseKeepAliveRequest{ID: ids[i]}); err != nil {
			return err
		}
		r, err := streams[i].Recv()
		if err == nil && r.TTL <= 0 {
			return fmt.Errorf("lease %x is gone", ids[i])
		}
		return err
	})
}

// listChurn lists while every key of the range is overwritten again and again.
func listChurn(ctx context.Context, clients []*clientv3.Client, o options) (result, error) {
	ctx, stop := context.WithCancel(ctx)
	var group sync.WaitGroup
	// Each writer waits for its put. With few of them, a server that delays puts behind lists would get fewer to do.
	const writers = 256
	for w := range writers {
		group.Go(func() {
			v := string(value(o.value))
			zero := time.Now()
			for n := w; ctx.Err() == nil; n += writers {
				time.Sleep(time.Until(zero.Add(time.Duration(n) * time.Second / churnRate)))
				_, _ = clients[w%len(clients)].Put(ctx, key(n%o.keys), v)
			}
		})
	}
	r, err := list(ctx, clients, o)
	stop()
	group.Wait()
	return r, err
}

// lock has all clients want one lock, by the server's own service. Operations are hand-overs: each but the first of a client
// begins while another one holds, so their rate is how fast the lock goes from hand to hand. Its name is nobody else's: all keys
// under it stand in the line, and who stands behind a key of another load waits for ever.
func lock(ctx context.Context, clients []*clientv3.Client, o options) (result, error) {
	leases := make([]int64, o.clients)
	for i := range leases {
		lease, err := clients[i%len(clients)].Grant(ctx, 3600)
		if err != nil {
			return result{}, err
		}
		leases[i] = int64(lease.ID)
	}
	return drive(ctx, o, func(ctx context.Context, i, n int) error {
		service := v3lockpb.NewLockClient(clients[i%len(clients)].ActiveConnection())
		held, err := service.Lock(ctx, &v3lockpb.LockRequest{Name: []byte("turns"), Lease: leases[i]})
		if err != nil {
			return err
		}
		_, err = service.Unlock(ctx, &v3lockpb.UnlockRequest{Key: held.Key})
		return err
	})
}

// mutex is the same by the mutex of etcd's client library, as services use it: a session for each client.
func mutex(ctx context.Context, clients []*clientv3.Client, o options) (result, error) {
	mutexes := make([]*concurrency.Mutex, o.clients)
	for i := range mutexes {
		session, err := concurrency.NewSession(clients[i%len(clients)], concurrency.WithTTL(60))
		if err != nil {
			return result{}, err
		}
		defer session.Close()
		mutexes[i] = concurrency.NewMutex(session, "mutex")
	}
	return drive(ctx, o, func(ctx context.Context, i, n int) error {
		if err := mutexes[i].Lock(ctx); err != nil {
			return err
		}
		return mutexes[i].Unlock(ctx)
	})
}
