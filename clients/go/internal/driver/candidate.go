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

const stepTime = 100 * time.Millisecond

func exists(file string) bool {
	_, err := os.Stat(file)
	return err == nil
}

func waitWhileExists(file string) {
	for exists(file) {
		time.Sleep(stepTime)
	}
}

func transfer(ctx context.Context, client *clientv3.Client, lock *conclave.Lock, key string) error {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Minute)
	defer cancel()
	if err := lock.Write(ctx, clientv3.OpPut(key, strings.Repeat("x", 1_000_000))); err != nil {
		return err
	}

	for keys, err := range conclave.WatchPrefix(ctx, client, key) {
		for _, value := range keys {
			fmt.Println("transferred", len(value))
		}
		return err
	}
	return nil
}

// takeSteps prints the time before each check that passes.
func takeSteps(ctx context.Context, isBlocking bool) {
	for before := time.Now(); ctx.Err() == nil; before = time.Now() {
		fmt.Println("step", before.UnixMilli())
		if isBlocking {
			time.Sleep(stepTime)
			continue
		}
		select {
		case <-ctx.Done():
		case <-time.After(stepTime):
		}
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
	if exists("token") {
		must(0, conclave.TokenFile("token").Apply(&config))
	}

	client := must(clientv3.New(config))
	err := conclave.Lead(ctx, client, election, "", conclave.Options{}, func(ctx context.Context, lock *conclave.Lock) error {
		fmt.Println("work began")
		waitWhileExists("block")
		if exists("transfer") {
			if err := transfer(ctx, client, lock, "large/"+election); err != nil {
				return err
			}
		}
		if kind, err := os.ReadFile("steps"); err == nil {
			takeSteps(ctx, string(kind) == "blocking")
		}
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
