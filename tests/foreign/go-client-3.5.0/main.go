// Uses a lease, a lock, a put and a watch through release 3.5.0 of etcd's Go client, and prints the watched value.
// The arguments are the endpoints.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	client, err := clientv3.New(clientv3.Config{Endpoints: os.Args[1:], Context: ctx})
	check(err)
	session, err := concurrency.NewSession(client)
	check(err)
	check(concurrency.NewMutex(session, "lock").Lock(ctx))
	put, err := client.Put(ctx, "greeting", "hello", clientv3.WithLease(session.Lease()))
	check(err)
	response := <-client.Watch(ctx, "greeting", clientv3.WithRev(put.Header.Revision))
	check(response.Err())
	for _, event := range response.Events {
		fmt.Println(string(event.Kv.Value))
	}
	check(session.Close())
}
