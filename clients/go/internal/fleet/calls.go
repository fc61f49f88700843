package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"strconv"

	conclave "github.com/conclave-dev/conclave/clients/go"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

const (
	filledPrefix = "bench/"
	newAddress   = "new.test:80"
)

var (
	callName = flag.String("call", "get", "the call that the job calls makes")
	ownName  = fmt.Sprint("go-", os.Getpid())
)

// call gets its number, from 1. It ends the program if its result is wrong.
type call func(turn int)

// callOnRequest makes as many calls as each line of input says.
func callOnRequest() {
	ctx, client := context.Background(), connect(*endpoints)
	prepare := callOfEtcdClient
	if *usesPackage {
		prepare = callOfPackage
	}
	chosen, turn := prepare(ctx, client), 0
	answer(func(line string) {
		for range must(strconv.Atoi(line)) {
			turn++
			chosen(turn)
		}
	})
}

func expect[T comparable](found, wanted T) {
	if found != wanted {
		log.Fatalf("%s: found %v instead of %v", *callName, found, wanted)
	}
}

func filledKey(number int) string { return fmt.Sprintf("%s%08d", filledPrefix, number) }
func valueOf(turn int) string     { return fmt.Sprintf("%0200d", turn) }

func callOfPackage(ctx context.Context, client *clientv3.Client) call {
	options := conclave.Options{EarlyRelease: *callName == "early-lock"}
	begin := func() *conclave.Session { return must(conclave.NewSession(ctx, client, options)) }
	session := begin()
	switch *callName {
	case "watch":
		seen := make(chan string)
		go func() {
			for value, err := range conclave.Watch(ctx, client, ownName) {
				seen <- must(value, err).Text
			}
		}()
		<-seen
		return func(turn int) {
			must(client.Put(ctx, ownName, valueOf(turn)))
			expect(<-seen, valueOf(turn))
		}
	case "follow":
		return func(int) {
			for values, err := range conclave.WatchPrefix(ctx, client, filledPrefix) {
				expect(len(must(values, err)), *size)
				break
			}
		}
	case "session":
		return func(int) { check(begin().Close()) }
	case "lock", "early-lock":
		return func(int) { check(must(session.Lock(ctx, ownName)).Unlock(ctx)) }
	case "elect":
		return func(int) { check(must(session.Campaign(ctx, ownName, ownName)).Unlock(ctx)) }
	case "guarded-put":
		lock := must(session.Lock(ctx, ownName))
		return func(turn int) { check(lock.Write(ctx, clientv3.OpPut("guarded", valueOf(turn)))) }
	case "register":
		instance := conclave.Instance{Address: newAddress}
		return func(int) {
			check(must(conclave.NewRegistration(ctx, client, deployedService, instance, conclave.Options{})).Drain(0))
		}
	case "instances":
		return func(int) { expect(len(must(conclave.Instances(ctx, client, deployedService))), *size) }
	}
	return callOnKeys(ctx, client)
}

func callOfEtcdClient(ctx context.Context, client *clientv3.Client) call {
	session := must(concurrency.NewSession(client))
	mutex, election := concurrency.NewMutex(session, ownName), concurrency.NewElection(session, ownName)
	switch *callName {
	case "watch":
		responses := client.Watch(ctx, ownName, clientv3.WithCreatedNotify())
		<-responses
		return func(turn int) {
			must(client.Put(ctx, ownName, valueOf(turn)))
			expect(string((<-responses).Events[0].Kv.Value), valueOf(turn))
		}
	case "follow":
		return func(int) {
			values := map[string]string{}
			for _, kv := range must(client.Get(ctx, filledPrefix, clientv3.WithPrefix())).Kvs {
				values[string(kv.Key)] = string(kv.Value)
			}
			expect(len(values), *size)
		}
	case "session":
		return func(int) { check(must(concurrency.NewSession(client)).Close()) }
	case "lock":
		return func(int) { check(mutex.Lock(ctx)); check(mutex.Unlock(ctx)) }
	case "elect":
		return func(int) { check(election.Campaign(ctx, ownName)); check(election.Resign(ctx)) }
	case "guarded-put":
		check(mutex.Lock(ctx))
		return func(turn int) {
			write := client.Txn(ctx).If(mutex.IsOwner()).Then(clientv3.OpPut("guarded", valueOf(turn)))
			expect(must(write.Commit()).Succeeded, true)
		}
	case "register":
		return func(int) {
			session := must(concurrency.NewSession(client))
			record := fmt.Sprintf(`{"Op":0,"Addr":%q}`, newAddress)
			must(client.Put(ctx, deployedService+"/"+newAddress, record, clientv3.WithLease(session.Lease())))
			check(session.Close())
		}
	case "instances":
		return func(int) {
			kvs := must(client.Get(ctx, deployedService+"/", clientv3.WithPrefix())).Kvs
			records := make([]struct{ Addr, Metadata any }, len(kvs))
			for i, kv := range kvs {
				check(json.Unmarshal(kv.Value, &records[i]))
			}
			expect(len(records), *size)
		}
	}
	return callOnKeys(ctx, client)
}

// callOnKeys has the calls that users of the package leave to etcd's client.
func callOnKeys(ctx context.Context, client *clientv3.Client) call {
	calls := map[string]call{
		"get":   func(int) { expect(len(must(client.Get(ctx, filledKey(rand.IntN(*size)))).Kvs), 1) },
		"put":   func(turn int) { must(client.Put(ctx, ownName, valueOf(turn))) },
		"list":  func(int) { expect(len(must(client.Get(ctx, filledPrefix, clientv3.WithPrefix())).Kvs), *size) },
		"lease": func(int) { must(client.Revoke(ctx, must(client.Grant(ctx, 60)).ID)) },
		"txn": func(turn int) {
			txn := client.Txn(ctx).If(clientv3.Compare(clientv3.Version(ownName), "=", turn-1))
			expect(must(txn.Then(clientv3.OpPut(ownName, valueOf(turn))).Commit()).Succeeded, true)
		},
		"catch-up": func(int) {
			ctx, cancel := context.WithCancel(ctx)
			defer cancel()
			first, events := must(client.Get(ctx, filledKey(0))).Kvs[0].ModRevision, 0
			for response := range client.Watch(ctx, filledPrefix, clientv3.WithPrefix(), clientv3.WithRev(first)) {
				if events += len(response.Events); events >= *size {
					break
				}
			}
			expect(events, *size)
		},
	}
	if calls[*callName] == nil {
		log.Fatalf("there is no call %q", *callName)
	}
	return calls[*callName]
}
