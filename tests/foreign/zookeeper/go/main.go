// Command zookeeper checks or loads a server through go-zookeeper.
//
//	zookeeper check SERVERS
//	zookeeper load SERVERS [flags]
package main

import (
	"errors"
	"io"
	"log"
	"os"
	"strings"
	"time"

	"github.com/go-zookeeper/zk"
)

var open = zk.WorldACL(zk.PermAll)

func main() {
	log.SetFlags(log.Lshortfile)
	switch {
	case len(os.Args) == 3 && os.Args[1] == "check":
		check(strings.Split(os.Args[2], ","))
	case len(os.Args) >= 3 && os.Args[1] == "load":
		load(strings.Split(os.Args[2], ","), os.Args[3:])
	default:
		log.Fatal("usage: zookeeper check|load SERVERS [flags]")
	}
}

// connect waits for a session. The client allocates two buffers of bufferBytes.
func connect(servers []string, bufferBytes int) *zk.Conn {
	conn, events, err := zk.Connect(servers, 30*time.Second, zk.WithLogger(log.New(io.Discard, "", 0)),
		zk.WithMaxBufferSize(bufferBytes), zk.WithMaxConnBufferSize(bufferBytes))
	must(err)
	deadline := time.After(time.Minute)
	for conn.State() != zk.StateHasSession {
		select {
		case <-events:
		case <-deadline:
			log.Fatal("no session with ", servers)
		}
	}
	return conn
}

// ensure creates a node unless it exists, and reports whether it did.
func ensure(conn *zk.Conn, path string, data []byte) bool {
	_, err := conn.Create(path, data, zk.FlagPersistent, open)
	if errors.Is(err, zk.ErrNodeExists) {
		return false
	}
	must(err)
	return true
}

func must(err error) {
	if err != nil {
		log.Panic(err)
	}
}

func value[T any](result T, err error) T {
	must(err)
	return result
}
