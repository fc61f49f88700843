package main

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// The model of a cluster of o.keys nodes, as its API servers use their store.
const (
	podsOfNode = 10
	leaseBytes = 500
	// Each node renews its lease so often, in seconds; as often one of its pods is made, changed or deleted.
	nodePeriod = 10
	apiServers = 3
	// Each second so many controllers list a tenth of all pods at once, in pages.
	listers = 4
)

func nodeLease(n int) string { return fmt.Sprintf("/registry/leases/kube-node-lease/node-%06d", n) }
func pod(n int) string       { return fmt.Sprintf("/registry/pods/default/pod-%08d", n) }

// guarded is the transaction by which an API server writes: op if the key is as it was seen, or else what it is now. It
// tells the revision to try with next time.
func guarded(ctx context.Context, c *clientv3.Client, seen int64, op clientv3.Op) (int64, error) {
	key := string(op.KeyBytes())
	for range 3 {
		r, err := c.Txn(ctx).If(clientv3.Compare(clientv3.ModRevision(key), "=", seen)).Then(op).Else(clientv3.OpGet(key)).Commit()
		switch {
		case err != nil || (r.Succeeded && op.IsDelete()):
			return 0, err
		case r.Succeeded:
			return r.Header.Revision, nil
		}
		seen = 0
		for _, kv := range r.Responses[0].GetResponseRange().Kvs {
			seen = kv.ModRevision
		}
	}
	return 0, fmt.Errorf("somebody else writes %s", key)
}

// update has each client change an object of its own.
func update(ctx context.Context, clients []*clientv3.Client, o options) (result, error) {
	seen := make([]int64, o.clients)
	return drive(ctx, o, func(ctx context.Context, i, n int) (err error) {
		seen[i], err = guarded(ctx, clients[i%len(clients)], seen[i], clientv3.OpPut(nodeLease(i), string(value(o.value))))
		return err
	})
}

func fillCluster(ctx context.Context, clients []*clientv3.Client, o options) error {
	return cmp.Or(fillOnce(ctx, clients, nodeLease, o.keys, leaseBytes), fillOnce(ctx, clients, pod, o.keys*podsOfNode, o.value))
}

// kubernetes is an open loop. Its operations are the writes; watches and lists go on beside them, and are charged to them.
func kubernetes(ctx context.Context, clients []*clientv3.Client, o options) (result, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	leases, err := clients[0].Get(ctx, nodeLease(0), clientv3.WithRange(nodeLease(o.keys)))
	if err != nil {
		return result{}, err
	}
	for i := range apiServers {
		for _, kind := range []string{"/registry/leases/", "/registry/pods/"} {
			go func() {
				for range clients[i%len(clients)].Watch(ctx, kind, clientv3.WithPrefix(), clientv3.WithPrevKV()) {
				}
			}()
		}
	}
	var stops []func() error
	for i := range listers {
		stops = append(stops, everySecond(func() error { return listPods(ctx, clients[i%len(clients)], o.keys*podsOfNode) }))
	}
	o.rate = 2 * o.keys / nodePeriod
	run, pods := rand.Uint32(), make([]int64, o.clients)
	r, err := drive(ctx, o, func(ctx context.Context, i, n int) (err error) {
		c := clients[i%len(clients)]
		if i%2 == 0 {
			lease := leases.Kvs[(i+n*o.clients)/2%o.keys]
			lease.ModRevision, err = guarded(ctx, c, lease.ModRevision, clientv3.OpPut(string(lease.Key), string(value(leaseBytes))))
			return err
		}
		// It is made, changed twice and deleted.
		name := fmt.Sprintf("/registry/pods/jobs/%x-%d-%d", run, i, n/4)
		op := clientv3.OpPut(name, string(value(o.value)))
		if n%4 == 3 {
			op = clientv3.OpDelete(name)
		}
		pods[i], err = guarded(ctx, c, pods[i], op)
		return err
	})
	for _, stop := range stops {
		err = cmp.Or(err, stop())
	}
	return r, err
}

// listPods reads all pages at the revision of the first.
func listPods(ctx context.Context, c *clientv3.Client, pods int) error {
	first := rand.IntN(10) * pods / 10
	for from, revision := pod(first), int64(0); ; {
		r, err := c.Get(ctx, from, clientv3.WithRange(pod(first+pods/10)), clientv3.WithLimit(listLimit), clientv3.WithRev(revision))
		if err != nil || !r.More {
			return err
		}
		from, revision = string(r.Kvs[len(r.Kvs)-1].Key)+"\x00", cmp.Or(revision, r.Header.Revision)
	}
}
