// What etcd's Go library builds upon the API beside locks and elections: names for gRPC's balancer, mirrors, leased keys that
// a client answers for by itself, reads that never go back. It prints what it saw, without revisions, and "done" at its end.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"net"
	"strings"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/leasing"
	"go.etcd.io/etcd/client/v3/mirror"
	"go.etcd.io/etcd/client/v3/naming/endpoints"
	"go.etcd.io/etcd/client/v3/naming/resolver"
	"go.etcd.io/etcd/client/v3/ordering"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health/grpc_health_v1"
)

func main() {
	servers := flag.String("endpoints", "", "servers, with commas between")
	flag.Parse()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	client := func() *clientv3.Client {
		config := clientv3.Config{Endpoints: strings.Split(*servers, ","), DialTimeout: 10 * time.Second, Logger: zap.NewNop()}
		c, err := clientv3.New(config)
		must(err)
		return c
	}
	one, other := client(), client()
	defer one.Close()
	defer other.Close()
	// The store is this program's alone.
	_, err := one.Delete(ctx, "\x00", clientv3.WithFromKey())
	must(err)
	names(ctx, one)
	copies(ctx, one, other)
	leases(ctx, one, other)
	order(ctx, one)
	fmt.Println("done")
}

func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

// service is an instance that clients find by its name.
type service struct {
	grpc_health_v1.UnimplementedHealthServer
	calls   atomic.Int64
	address string
}

func (s *service) Check(context.Context, *grpc_health_v1.HealthCheckRequest) (*grpc_health_v1.HealthCheckResponse, error) {
	s.calls.Add(1)
	return &grpc_health_v1.HealthCheckResponse{Status: grpc_health_v1.HealthCheckResponse_SERVING}, nil
}

func serve() *service {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	must(err)
	s := &service{address: listener.Addr().String()}
	server := grpc.NewServer()
	grpc_health_v1.RegisterHealthServer(server, s)
	go server.Serve(listener)
	return s
}

// names has two instances of a service, which share its calls until one is taken from the list.
func names(ctx context.Context, client *clientv3.Client) {
	first, second := serve(), serve()
	manager, err := endpoints.NewManager(client, "service")
	must(err)
	for _, s := range []*service{first, second} {
		must(manager.AddEndpoint(ctx, "service/"+s.address, endpoints.Endpoint{Addr: s.address, Metadata: "of " + s.address}))
	}
	// Any member may answer, also one that has not heard of both yet.
	// etcd's proxy repeats such an answer for ever, unless a linearizable read of the same range takes its place.
	for listed := 0; listed < 2; {
		_, err := client.Get(ctx, "service/", clientv3.WithPrefix())
		must(err)
		all, err := manager.List(ctx)
		must(err)
		listed = len(all)
	}
	fmt.Println("names: both are listed")
	builder, err := resolver.NewBuilder(client)
	must(err)
	channel, err := grpc.NewClient("etcd:///service", grpc.WithResolvers(builder), grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultServiceConfig(`{"loadBalancingConfig":[{"round_robin":{}}]}`))
	must(err)
	defer channel.Close()
	health := grpc_health_v1.NewHealthClient(channel)
	call := func() {
		_, err := health.Check(ctx, &grpc_health_v1.HealthCheckRequest{}, grpc.WaitForReady(true))
		must(err)
	}
	for first.calls.Load() == 0 || second.calls.Load() == 0 {
		call()
	}
	fmt.Println("names: both are called")
	must(manager.DeleteEndpoint(ctx, "service/"+first.address))
	// In turns: three calls that leave the first one out mean that it is gone.
	for before := int64(-1); before != first.calls.Load(); {
		before = first.calls.Load()
		for range 3 {
			call()
		}
	}
	fmt.Println("names: one is called")
}

// copies has what is there in pages, and then each change.
func copies(ctx context.Context, client, writer *clientv3.Client) {
	const keys = 1_500
	for i := 0; i < keys; i += 100 {
		var puts []clientv3.Op
		for j := i; j < i+100; j++ {
			puts = append(puts, clientv3.OpPut(fmt.Sprintf("mirror/%04d", j), fmt.Sprint(j)))
		}
		_, err := writer.Txn(ctx).Then(puts...).Commit()
		must(err)
	}
	syncer := mirror.NewSyncer(client, "mirror/", 0)
	pages, errors := syncer.SyncBase(ctx)
	pairs, count := 0, 0
	for page := range pages {
		pairs += len(page.Kvs)
		count++
	}
	must(<-errors)
	fmt.Println("mirror:", pairs, "keys in", count, "pages")
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	updates := syncer.SyncUpdates(ctx)
	_, err := writer.Put(ctx, "mirror/0001", "changed")
	must(err)
	_, err = writer.Delete(ctx, "mirror/0002")
	must(err)
	_, err = writer.Put(ctx, "mirror/last", "")
	must(err)
	for update := range updates {
		must(update.Err())
		for _, event := range update.Events {
			fmt.Printf("mirror: %s %s=%q\n", event.Type, event.Kv.Key, event.Kv.Value)
			if string(event.Kv.Key) == "mirror/last" {
				return
			}
		}
	}
	log.Fatal("the mirror's updates ended")
}

// leases has a client that owns a key and answers for it, until another one writes.
func leases(ctx context.Context, one, other *clientv3.Client) {
	holder, close, err := leasing.NewKV(one, "leasing/")
	must(err)
	defer close()
	guest, closeGuest, err := leasing.NewKV(other, "leasing/")
	must(err)
	defer closeGuest()
	read := func(who string, kv clientv3.KV) {
		r, err := kv.Get(ctx, "owned")
		must(err)
		fmt.Printf("leasing: %s reads %q, version %d\n", who, r.Kvs[0].Value, r.Kvs[0].Version)
	}
	_, err = other.Put(ctx, "owned", "1")
	must(err)
	read("the holder", holder)
	read("the holder", holder)
	_, err = guest.Put(ctx, "owned", "2")
	must(err)
	read("the holder", holder)
	read("the guest", guest)
	r, err := guest.Txn(ctx).If(clientv3.Compare(clientv3.Version("owned"), "=", 2)).Then(clientv3.OpPut("owned", "3")).Commit()
	must(err)
	fmt.Println("leasing: the transaction succeeded:", r.Succeeded)
	read("the holder", holder)
	_, err = holder.Delete(ctx, "owned")
	must(err)
	gone, err := guest.Get(ctx, "owned")
	must(err)
	fmt.Println("leasing:", len(gone.Kvs), "keys are left")
}

// order has serializable reads of any member, none older than what the client saw.
func order(ctx context.Context, client *clientv3.Client) {
	// It asks again while there is time. The library's own rule gives up after five old answers for each endpoint, in all.
	kv := ordering.NewKV(client.KV, func(clientv3.Op, clientv3.OpResponse, int64) error { return ctx.Err() })
	for i := range 100 {
		value := fmt.Sprint(i)
		_, err := kv.Put(ctx, "ordered", value)
		must(err)
		_, err = kv.Get(ctx, "ordered")
		must(err)
		r, err := kv.Get(ctx, "ordered", clientv3.WithSerializable())
		must(err)
		if string(r.Kvs[0].Value) != value {
			log.Fatalf("%s was read after %s", r.Kvs[0].Value, value)
		}
	}
	fmt.Println("ordering: 100 reads, none older than the last")
}
