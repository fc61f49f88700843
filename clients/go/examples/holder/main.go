// Holder takes turns with other processes on a lock, and prints its fencing token while it holds it.
//
//	go run ./examples/holder http://127.0.0.1:2379 ledger
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	conclave "github.com/conclave-dev/conclave/clients/go"
	clientv3 "go.etcd.io/etcd/client/v3"
)

func main() {
	if len(os.Args) != 3 && len(os.Args) != 4 {
		log.Fatal("usage: holder ENDPOINTS LOCK [GRACE_SECONDS]")
	}
	options := conclave.Options{TTL: 5 * time.Second}
	if len(os.Args) == 4 {
		grace, err := time.ParseDuration(os.Args[3] + "s")
		if err != nil {
			log.Fatal(err)
		}
		options.Grace = grace
	}

	client, err := clientv3.New(clientv3.Config{Endpoints: strings.Split(os.Args[1], ",")})
	for err == nil || errors.Is(err, conclave.ErrLost) {
		err = takeTurns(context.Background(), client, os.Args[2], options)
	}
	log.Fatal(err)
}

func takeTurns(ctx context.Context, client *clientv3.Client, name string, options conclave.Options) error {
	session, err := conclave.NewSession(ctx, client, options)
	if err != nil {
		return err
	}
	defer session.Close()
	for {
		lock, err := session.Lock(ctx, name)
		if err != nil {
			return err
		}
		for step := 0; step < 5 && lock.Context().Err() == nil; step++ {
			fmt.Println("go", lock.Token)
			time.Sleep(50 * time.Millisecond)
		}
		if err := lock.Unlock(ctx); err != nil {
			return err
		}
	}
}
