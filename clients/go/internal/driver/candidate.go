package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	conclave "github.com/conclave-dev/conclave/clients/go"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

func waitWhileExists(file string) {
	for _, err := os.Stat(file); err == nil; _, err = os.Stat(file) {
		time.Sleep(100 * time.Millisecond)
	}
}

// lead runs a candidate, as tests/tests/cluster/lock_conformance/candidate.rs describes.
func lead(endpoints, user, election string) {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	config := clientv3.Config{Endpoints: strings.Split(endpoints, ","), Username: user, Logger: zap.NewNop()}
	if user != "" {
		must(0, conclave.CredentialFiles{Password: "password"}.Apply(&config))
	}

	err := conclave.Lead(ctx, must(clientv3.New(config)), election, "", conclave.Options{}, func(ctx context.Context, _ *conclave.Lock) error {
		fmt.Println("work began")
		waitWhileExists("block")
		<-ctx.Done()
		fmt.Println("work is ending")
		waitWhileExists("linger")
		fmt.Println("work returned")
		return nil
	})
	if err != nil && err != context.Cause(ctx) {
		log.Fatal(err)
	}
}
