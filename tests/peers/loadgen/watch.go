package main

import (
	"context"
	"encoding/binary"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// maxUnseen bounds the events on their way, so that the writer runs as fast as the slowest watcher reads.
const maxUnseen = 50_000

// watch opens o.clients watchers on one prefix, spread over the connections; one writer puts. An operation is one event
// seen by one watcher; its latency counts from the start of the put, whose time is in the value. With a rate, so many puts a
// second. Under watch-each every watcher has a key of its own instead.
func watch(ctx context.Context, clients []*clientv3.Client, o options) (result, error) {
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	recorders := make([]recorder, o.clients)
	var seen atomic.Int64
	var group, started sync.WaitGroup
	var c *clock
	begin := make(chan struct{})
	started.Add(o.clients)
	told := o.clients
	for i := range recorders {
		from, to := "bench/", "bench0"
		if o.load == "watch-each" {
			from, to, told = key(i), "", 1
		}
		events := clients[i%len(clients)].Watch(ctx, from, clientv3.WithRange(to), clientv3.WithCreatedNotify())
		group.Go(func() {
			<-events
			started.Done()
			<-begin
			for response := range events {
				now := time.Now()
				for _, event := range response.Events {
					sent := time.Unix(0, int64(binary.BigEndian.Uint64(event.Kv.Value)))
					if now.After(c.start) && !c.over(now) {
						recorders[i].record(now.Sub(sent), nil)
					}
				}
				seen.Add(int64(len(response.Events)))
			}
		})
	}
	started.Wait()
	c = newClock(o)
	close(begin)
	group.Go(func() {
		v, zero := value(o.value), time.Now()
		for n := 0; !c.over(time.Now()) && ctx.Err() == nil; n++ {
			for int64(n)*int64(told)-seen.Load() > maxUnseen && ctx.Err() == nil {
				time.Sleep(100 * time.Microsecond)
			}
			if o.rate > 0 {
				time.Sleep(time.Until(zero.Add(time.Duration(n) * time.Second / time.Duration(o.rate))))
			}
			binary.BigEndian.PutUint64(v, uint64(time.Now().UnixNano()))
			_, _ = clients[0].Put(ctx, key(n%o.keys), string(v))
		}
	})
	c.sample()
	stop()
	group.Wait()
	return summary(o, c, recorders)
}

// catchUp has o.clients watchers begin at the first revision of a store that grew to o.keys, each with its share of the keys: all of
// history is told once. An operation is an event.
func catchUp(ctx context.Context, clients []*clientv3.Client, o options) (result, error) {
	ctx, stop := context.WithTimeout(ctx, 10*time.Minute)
	defer stop()
	share := o.keys / o.clients
	return once(o, share*o.clients, func() error {
		var group sync.WaitGroup
		var missing atomic.Int64
		for i := range o.clients {
			group.Go(func() {
				left := share
				for response := range clients[i%len(clients)].Watch(ctx, key(i*share), clientv3.WithRange(key((i+1)*share)), clientv3.WithRev(1)) {
					if left -= len(response.Events); left <= 0 {
						break
					}
				}
				missing.Add(int64(left))
			})
		}
		group.Wait()
		if missing.Load() != 0 {
			return fmt.Errorf("%d events are missing", missing.Load())
		}
		return nil
	})
}
