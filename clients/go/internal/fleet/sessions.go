package main

import (
	"context"
	"fmt"
	"runtime/debug"
	"sync"
	"time"

	conclave "github.com/conclave-dev/conclave/clients/go"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	maxConnections  = 100
	sessionsPerLock = 100
	openingTimeout  = 150 * time.Second
	attemptTimeout  = 20 * time.Second
	writeTimeout    = 10 * time.Second
)

// runSessions opens sessions with one key each. It stops opening them after openingTimeout, or when one is lost.
func runSessions() {
	// Each collection scans the stacks of all sessions.
	debug.SetGCPercent(200)
	opening, stop := context.WithTimeout(context.Background(), openingTimeout)
	defer stop()
	lose := func() {
		count("lost")
		stop()
	}
	open := openLease
	if *usesPackage {
		open = openSession
	}

	var openers sync.WaitGroup
	connections := min(maxConnections, *size)
	for first := range connections {
		client := connect(*endpoints)
		openers.Go(func() {
			for number := first; number < *size && opening.Err() == nil; {
				attempt, cancel := context.WithTimeout(opening, attemptTimeout)
				if open(attempt, client, number, lose) == nil {
					count("opened")
					number += connections
				} else {
					time.Sleep(time.Second)
				}
				cancel()
			}
		})
	}
	openers.Wait()
	answer(nil)
}

func openSession(ctx context.Context, client *clientv3.Client, number int, lose func()) error {
	session, err := conclave.NewSession(ctx, client, conclave.Options{TTL: *ttl})
	if err != nil {
		return err
	}

	_, err = client.Put(ctx, fmt.Sprint("alive/", number), "", clientv3.WithLease(session.Lease()))
	// The quotient spreads the locks over all connections.
	if err == nil && (number+number/maxConnections)%sessionsPerLock == 0 {
		var lock *conclave.Lock
		if lock, err = session.Lock(ctx, fmt.Sprint("held/", session.Lease())); err == nil {
			// A session can live on while its lock is no longer protected.
			context.AfterFunc(lock.Context(), func() { count("lapsed") })
		}
	}
	if err != nil {
		// If this fails, the session expires.
		_ = session.Close()
		return err
	}

	go func() {
		<-session.Done()
		lose()
	}()
	return nil
}

func openLease(ctx context.Context, client *clientv3.Client, number int, lose func()) error {
	lease, err := client.Grant(ctx, int64(ttl.Seconds()))
	if err != nil {
		return err
	}
	if _, err = client.Put(ctx, fmt.Sprint("alive/", number), "", clientv3.WithLease(lease.ID)); err != nil {
		return err
	}

	renewals := must(client.KeepAlive(context.Background(), lease.ID))
	go func() {
		for range renewals {
		}
		lose()
	}()
	return nil
}

// runWriter starts puts at a fixed rate, however long they take. A put that fails counts with its time so far.
func runWriter() {
	client := connect(*endpoints)
	must(client.Put(context.Background(), "written", ""))
	go func() {
		for due := range time.Tick(time.Second / time.Duration(*size)) {
			go write(client, due)
		}
	}()
	answer(nil)
}

func write(client *clientv3.Client, due time.Time) {
	ctx, cancel := context.WithTimeout(context.Background(), writeTimeout)
	defer cancel()
	if _, err := client.Put(ctx, "written", ""); err != nil {
		count("failed")
	}

	mutex.Lock()
	defer mutex.Unlock()
	latencies = append(latencies, time.Since(due))
}
