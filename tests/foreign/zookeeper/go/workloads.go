package main

import (
	cryptorand "crypto/rand"
	"fmt"
	"math/rand/v2"
	"sync/atomic"
	"time"

	"github.com/go-zookeeper/zk"
)

const (
	batchSize    = 100
	churnedNodes = 1_000_000
)

// operation is the unit that is counted. It may move start forward to leave its preparation out of the latency.
type operation func(conn *zk.Conn, start *time.Time) error

// workload prepares its nodes, unless an earlier run did, and returns its operation.
type workload func(conns []*zk.Conn, nodes int) operation

var workloads = map[string]workload{
	"set": onRandomNodes(func(conn *zk.Conn, node func() string) error {
		_, err := conn.Set(node(), payload(), -1)
		return err
	}),
	"get": onRandomNodes(func(conn *zk.Conn, node func() string) error {
		_, _, err := conn.Get(node())
		return err
	}),
	"exists": onRandomNodes(func(conn *zk.Conn, node func() string) error {
		_, _, err := conn.Exists(node())
		return err
	}),
	"multi": onRandomNodes(func(conn *zk.Conn, node func() string) error {
		return multi(conn, 0, 10, func(int) any { return &zk.SetDataRequest{Path: node(), Data: payload(), Version: -1} })
	}),
	"create":   createSequential,
	"children": listChildren(0),
	"churned":  listChildren(churnedNodes),
	"watch":    notifyWatchers,
	"lock":     handOverLock,
	"idle":     idle,
	"failover": writeUntilAcknowledged,
}

// payload returns 256 bytes that do not compress.
func payload() []byte {
	data := make([]byte, 256)
	value(cryptorand.Read(data))
	return data
}

func child(parent string, n int) string { return fmt.Sprintf("%s/%010d", parent, n) }

func multi(conn *zk.Conn, first, end int, request func(int) any) error {
	var requests []any
	for n := first; n < end; n++ {
		requests = append(requests, request(n))
	}
	_, err := conn.Multi(requests...)
	return err
}

// populate returns a parent whose first children have been created and deleted, as in a queue, and whose last ones remain.
func populate(conns []*zk.Conn, deleted, remaining int) string {
	parent, total := fmt.Sprintf("/nodes-%d-%d", deleted, remaining), deleted+remaining
	if ensure(conns[0], parent, nil) {
		inParallel((total+batchSize-1)/batchSize, func(batch int) {
			conn, first, end := conns[batch%len(conns)], batch*batchSize, min(total, (batch+1)*batchSize)
			must(multi(conn, first, end, func(n int) any { return &zk.CreateRequest{Path: child(parent, n), Data: payload(), Acl: open} }))
			if end <= deleted {
				must(multi(conn, first, end, func(n int) any { return &zk.DeleteRequest{Path: child(parent, n), Version: -1} }))
			}
		})
	}
	inParallel(len(conns), func(i int) { value(conns[i].Sync(parent)) })
	return parent
}

func onRandomNodes(request func(conn *zk.Conn, node func() string) error) workload {
	return func(conns []*zk.Conn, nodes int) operation {
		parent := populate(conns, 0, nodes)
		node := func() string { return child(parent, rand.IntN(nodes)) }
		return func(conn *zk.Conn, _ *time.Time) error { return request(conn, node) }
	}
}

func createSequential(conns []*zk.Conn, _ int) operation {
	ensure(conns[0], "/queue", nil)
	return func(conn *zk.Conn, _ *time.Time) error {
		_, err := conn.Create("/queue/item-", payload(), zk.FlagSequence, open)
		return err
	}
}

func listChildren(deleted int) workload {
	return func(conns []*zk.Conn, nodes int) operation {
		parent := populate(conns, deleted, nodes)
		return func(conn *zk.Conn, _ *time.Time) error {
			children, _, err := conn.Children(parent)
			expect(err != nil || len(children) == nodes, "every child is listed")
			return err
		}
	}
}

// notifyWatchers times one change until every session has its event.
func notifyWatchers(conns []*zk.Conn, _ int) operation {
	path, watches := child(populate(conns, 0, 1), 0), make([]<-chan zk.Event, len(conns))
	return func(conn *zk.Conn, start *time.Time) error {
		inParallel(len(conns), func(i int) {
			_, _, watch, err := conns[i].ExistsW(path)
			must(err)
			watches[i] = watch
		})
		*start = time.Now()
		value(conn.Set(path, payload(), -1))
		for _, watch := range watches {
			must((<-watch).Err)
		}
		return nil
	}
}

// handOverLock times the interval between two releases.
func handOverLock(conns []*zk.Conn, _ int) operation {
	ensure(conns[0], "/lock", nil)
	var released atomic.Pointer[time.Time]
	return func(conn *zk.Conn, start *time.Time) error {
		lock := zk.NewLock(conn, "/lock", open)
		must(lock.Lock())
		must(lock.Unlock())
		if previous := released.Swap(new(time.Now())); previous != nil {
			*start = *previous
		}
		return nil
	}
}

// idle counts seconds, during which the sessions only ping.
func idle([]*zk.Conn, int) operation {
	return func(*zk.Conn, *time.Time) error {
		time.Sleep(time.Second)
		return nil
	}
}

// writeUntilAcknowledged retries, so the highest latency is the longest gap. Its nodes are ephemeral, so a lost session fails.
func writeUntilAcknowledged(conns []*zk.Conn, _ int) operation {
	paths := map[*zk.Conn]string{}
	for _, conn := range conns {
		paths[conn] = value(conn.Create("/owner-", nil, zk.FlagEphemeralSequential, open))
	}
	return func(conn *zk.Conn, start *time.Time) error {
		for {
			if _, err := conn.Set(paths[conn], payload(), -1); err == nil || time.Since(*start) > 30*time.Second {
				return err
			}
		}
	}
}
