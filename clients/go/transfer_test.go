package conclave

import (
	"context"
	"fmt"
	"io"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// slowListener gives each connection 2 Mbit/s in each direction, and counts the bytes.
type slowListener struct {
	net.Listener
	bytes atomic.Int64
}

type slowConn struct {
	net.Conn
	link *slowListener
}

func (l *slowListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	return slowConn{conn, l}, err
}

func (l *slowListener) carry(size int, err error) (int, error) {
	l.bytes.Add(int64(size))
	time.Sleep(time.Duration(size) * 4 * time.Microsecond)
	return size, err
}

func (c slowConn) Read(data []byte) (int, error)  { return c.link.carry(c.Conn.Read(data)) }
func (c slowConn) Write(data []byte) (int, error) { return c.link.carry(c.Conn.Write(data)) }

func putChild(name string, number, size int) clientv3.Op {
	return clientv3.OpPut(fmt.Sprint(name, "/", number), strings.Repeat("x", size))
}

func listChildren(ctx context.Context, client *clientv3.Client, name string) []*mvccpb.KeyValue {
	keys, _, err := children(client, name).list(ctx)
	return must(keys, err)
}

func TestLargeMessagesCrossASlowLinkOnceBesideTheSession(t *testing.T) {
	t.Parallel()
	const totalBytes = 1_000_000
	var cases sync.WaitGroup
	for _, writers := range []int{1, 50} {
		ctx := withinAMinute(t)
		service := fmt.Sprint(t.Name(), writers)
		link := &slowListener{Listener: listen("127.0.0.1:0")}
		client := connectTo(t, startBalancer(t, link).Addr().String())
		cases.Go(func() {
			session := must(NewSession(ctx, client, Options{}))
			defer session.Close()
			lock := must(session.Lock(ctx, service+"-lock"))

			var writes sync.WaitGroup
			for number := range writers {
				writes.Go(func() { must(0, lock.Write(ctx, putChild(service, number, totalBytes/writers))) })
			}
			writes.Wait()
			found := listChildren(ctx, client, service)

			if lost := context.Cause(lock.Context()); lost != nil || len(found) != writers || link.bytes.Load() > 3*totalBytes {
				t.Errorf("%d writers: %v, %d keys, %d bytes", writers, lost, len(found), link.bytes.Load())
			}
		})
	}
	cases.Wait()
}

func TestALargeWritePassesASilentBulkConnection(t *testing.T) {
	t.Parallel()
	ctx := withinAMinute(t)
	link := &swallowingListener{Listener: listen("127.0.0.1:0")}
	client := connectTo(t, startBalancer(t, link).Addr().String())
	listChildren(ctx, client, t.Name())

	link.swallowsNext.Store(true)
	must(commit(ctx, kvOf(client), nil, putChild(t.Name(), 1, 100_000)))
	if found := listChildren(ctx, client, t.Name()); len(found) != 1 || link.swallowsNext.Load() {
		t.Fatal(len(found), link.swallowsNext.Load())
	}
}

// swallowingListener can leave one new connection unanswered.
type swallowingListener struct {
	net.Listener
	swallowsNext atomic.Bool
}

func (l *swallowingListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err == nil && l.swallowsNext.Swap(false) {
		go io.Copy(io.Discard, conn)
		return l.Listener.Accept()
	}
	return conn, err
}
