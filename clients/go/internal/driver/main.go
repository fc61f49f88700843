// Driver is the Go client under the lock conformance suite. tests/tests/cluster/lock_conformance/driver.rs has the protocol.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"strings"
	"sync"
	"time"

	conclave "github.com/conclave-dev/conclave/clients/go"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const workers = 8

func must[T any](value T, err error) T {
	if err != nil {
		log.Panic(err)
	}
	return value
}

// attempt is one acquisition, which lasts until it is cancelled.
type attempt struct {
	cancel context.CancelFunc
	done   chan struct{}
	lock   *conclave.Lock
	err    error
}

func acquire(session *conclave.Session, name string) *attempt {
	ctx, cancel := context.WithCancel(context.Background())
	a := &attempt{cancel: cancel, done: make(chan struct{})}
	go func() {
		a.lock, a.err = session.Lock(ctx, name)
		close(a.done)
		if a.err == nil {
			// As in many programs, Unlock gets a context that has ended.
			defer a.lock.Unlock(ctx)
			<-ctx.Done()
		}
	}()
	return a
}

func (a *attempt) state() string {
	select {
	case <-a.done:
	default:
		return "waiting"
	}
	if a.err != nil || a.lock.Context().Err() != nil {
		return fmt.Sprint("lost ", a.err)
	}
	return fmt.Sprint("held ", a.lock.Token)
}

func contend(session *conclave.Session, name, path string) {
	journal := must(os.OpenFile(path, os.O_APPEND|os.O_WRONLY, 0))
	defer journal.Close()
	var group sync.WaitGroup
	for worker := range workers {
		group.Go(func() {
			for _, deadlineMs := range []int{0, 1, 4, 16, 64, 3_600_000} {
				ctx, cancel := context.WithTimeout(context.Background(), time.Duration(deadlineMs+worker)*time.Millisecond)
				lock, err := session.Lock(ctx, name)
				cancel()
				if errors.Is(err, context.DeadlineExceeded) {
					continue
				}
				must(fmt.Fprintln(journal, "enter", must(lock, err).Token))
				must(0, lock.Write(context.Background(), clientv3.OpPut("locks/turn", "")))
				must(fmt.Fprintln(journal, "leave", lock.Token))
				must(0, lock.Unlock(context.Background()))
			}
		})
	}
	group.Wait()
}

func main() {
	if os.Args[1] == "lead" {
		lead(os.Args[2], os.Args[3], os.Args[4])
		return
	}

	ctx := context.Background()
	config := clientv3.Config{Endpoints: strings.Split(os.Args[1], ","), Username: os.Args[2], Password: os.Args[3], Logger: zap.NewNop()}
	options := conclave.Options{Namespace: os.Args[4], TTL: must(time.ParseDuration(os.Args[5] + "s"))}
	session := must(conclave.NewSession(ctx, must(clientv3.New(config)), options))

	fmt.Println("ok")
	var current *attempt
	for requests := bufio.NewScanner(os.Stdin); requests.Scan(); {
		answer := "ok"
		switch words := strings.SplitN(requests.Text(), " ", 3); words[0] {
		case "acquire":
			current = acquire(session, words[1])
		case "state":
			answer = current.state()
		case "release":
			current.cancel()
		case "write":
			if err := current.lock.Write(ctx, clientv3.OpPut(words[1], "")); errors.Is(err, conclave.ErrLost) {
				answer = "fenced"
			} else {
				must(0, err)
			}
		case "contend":
			contend(session, words[1], words[2])
		default:
			log.Fatalf("unexpected request %q", requests.Text())
		}
		fmt.Println(answer)
	}
}
