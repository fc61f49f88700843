package main

import (
	"errors"
	"fmt"
	"log"
	"time"

	"github.com/go-zookeeper/zk"
)

// check prints "ready", keeps a session until the test creates /restarted, and prints "passed".
func check(servers []string) {
	conn := connect(servers, 1<<20)
	defer conn.Close()
	session := conn.SessionID()
	must(conn.AddAuth("digest", []byte("go:secret")))
	value(conn.Create("/private", []byte("a"), zk.FlagEphemeral, zk.DigestACL(zk.PermAll, "go", "secret")))
	_, err := conn.Multi(&zk.CreateRequest{Path: "/undone", Acl: open}, &zk.CheckVersionRequest{Path: "/private", Version: 7})
	expect(errors.Is(err, zk.ErrBadVersion), "a failed multi reports its cause")
	expect(ensure(conn, "/undone", nil), "a failed multi changes nothing")
	checkFourLetterWords(conn)
	lock := zk.NewLock(conn, "/lock", open)
	must(lock.Lock())
	_, _, restarted, err := conn.ExistsW("/restarted")
	must(err)

	fmt.Println("ready")
	expect((<-restarted).Type == zk.EventNodeCreated, "a watch survives restarts")
	data, stat, err := conn.Get("/private")
	must(err)
	expect(string(data) == "a" && stat.EphemeralOwner == session, "the session and its identity survive restarts")

	other := connect(servers, 1<<20)
	defer other.Close()
	_, _, err = other.Get("/private")
	expect(errors.Is(err, zk.ErrNoAuth), "ACLs apply")
	holders, _, queued, err := conn.ChildrenW("/lock")
	expect(err == nil && len(holders) == 1, "the lock is still held")
	acquired := make(chan error)
	go func() { acquired <- zk.NewLock(other, "/lock", open).Lock() }()
	<-queued
	must(lock.Unlock())
	must(<-acquired)
	fmt.Println("passed")
}

func checkFourLetterWords(conn *zk.Conn) {
	server := []string{conn.Server()}
	expect(zk.FLWRuok(server, time.Minute)[0], "ruok is answered")
	stats, ok := zk.FLWSrvr(server, time.Minute)
	expect(ok && stats[0].Mode != zk.ModeUnknown && stats[0].NodeCount > 2, "srvr can be parsed")
	connections, ok := zk.FLWCons(server, time.Minute)
	expect(ok && connections[0].Clients[0].SessionID == conn.SessionID(), "cons lists the session")
}

func expect(holds bool, claim string) {
	if !holds {
		log.Panic("failed: ", claim)
	}
}
