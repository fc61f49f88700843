// A server comes, a client finds it by the name of its service, and it goes.
package main

import (
	"context"
	"fmt"
	"log"
	"net"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.etcd.io/etcd/client/v3/naming/endpoints"
	"go.etcd.io/etcd/client/v3/naming/resolver"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	"conclave.example/clients/store"
)

const service = "greeter"

// register keeps an address known until ctx is done.
func register(ctx context.Context, client *clientv3.Client, address string) {
	for ctx.Err() == nil {
		if err := registerOnce(ctx, client, address); err != nil && ctx.Err() == nil {
			log.Println("not registered:", err)
			time.Sleep(time.Second)
		}
	}
}

// registerOnce returns when ctx is done, or when this process stood still or reached no member until the lease ended.
func registerOnce(ctx context.Context, client *clientv3.Client, address string) error {
	session, err := concurrency.NewSession(client, concurrency.WithTTL(30))
	if err != nil {
		return err
	}
	// The key goes with the lease.
	defer session.Close()
	manager, err := endpoints.NewManager(client, service)
	if err != nil {
		return err
	}
	leased := clientv3.WithLease(session.Lease())
	err = manager.AddEndpoint(ctx, service+"/"+address, endpoints.Endpoint{Addr: address}, leased)
	if err != nil {
		return err
	}
	select {
	case <-ctx.Done():
	case <-session.Done():
	}
	return nil
}

// call asks one server after the other. gRPC's resolver follows who comes and goes.
func call(ctx context.Context, client *clientv3.Client) error {
	etcd, err := resolver.NewBuilder(client)
	if err != nil {
		return err
	}
	connection, err := grpc.NewClient("etcd:///"+service, grpc.WithResolvers(etcd),
		grpc.WithDefaultServiceConfig(`{"loadBalancingConfig": [{"round_robin": {}}]}`),
		grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return err
	}
	defer connection.Close()
	greeter := healthpb.NewHealthClient(connection)
	answer, err := greeter.Check(ctx, &healthpb.HealthCheckRequest{}, grpc.WaitForReady(true))
	if err != nil {
		return err
	}
	fmt.Println("it is", answer.Status)
	return nil
}

func run() error {
	// A member that is cut off from the others says so, instead of leaving a watch in silence.
	ctx, cancel := context.WithTimeout(clientv3.WithRequireLeader(context.Background()), time.Minute)
	defer cancel()
	client, err := store.Connect()
	if err != nil {
		return err
	}
	defer client.Close()

	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	server := grpc.NewServer()
	healthpb.RegisterHealthServer(server, health.NewServer())
	go server.Serve(listener)
	defer server.Stop()
	serving, leave := context.WithCancel(ctx)
	defer leave()
	go register(serving, client, listener.Addr().String())

	// For those who do not use gRPC. First come those that are there already, then each change, and nothing is missed
	// between. When the channel is closed, begin anew with nobody known.
	manager, err := endpoints.NewManager(client, service)
	if err != nil {
		return err
	}
	changes, err := manager.NewWatchChannel(ctx)
	if err != nil {
		return err
	}
	show(<-changes)
	if err := call(ctx, client); err != nil {
		return err
	}
	leave()
	show(<-changes)
	return nil
}

func show(updates []*endpoints.Update) {
	for _, update := range updates {
		if update.Op == endpoints.Add {
			fmt.Println("a server came")
		} else {
			fmt.Println("a server went")
		}
	}
}

func main() {
	if err := run(); err != nil {
		log.Fatal(err)
	}
}
