// Site is an application of the site test, on this package or, with the argument "etcd", on etcd's client alone.
// tests/tools/src/bin/site/applications.rs describes its settings and output.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"log"
	"os"
	"strings"
	"time"

	conclave "github.com/conclave-dev/conclave/clients/go"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	authorities := x509.NewCertPool()
	authorities.AppendCertsFromPEM(must(os.ReadFile(os.Getenv("ETCDCTL_CACERT"))))
	certificate := must(tls.LoadX509KeyPair(os.Getenv("ETCDCTL_CERT"), os.Getenv("ETCDCTL_KEY")))
	config := clientv3.Config{
		Endpoints: strings.Split(os.Getenv("ETCDCTL_ENDPOINTS"), ","),
		TLS:       &tls.Config{RootCAs: authorities, Certificates: []tls.Certificate{certificate}},
	}
	config.Username, config.Password, _ = strings.Cut(os.Getenv("ETCDCTL_USER"), ":")

	if len(os.Args) > 1 && os.Args[1] == "etcd" {
		// These are the settings of etcdctl.
		config.DialKeepAliveTime = 2 * time.Second
		config.DialKeepAliveTimeout = 6 * time.Second
		useEtcd(context.Background(), must(clientv3.New(config)))
	} else {
		useConclave(context.Background(), must(clientv3.New(config)))
	}
}

func useConclave(ctx context.Context, client *clientv3.Client) {
	must(conclave.NewRegistration(ctx, client, os.Getenv("SERVICE"), conclave.Instance{Address: "app.test:80"}, conclave.Options{}))
	session := must(conclave.NewSession(ctx, client, conclave.Options{}))
	lock := must(session.Lock(ctx, os.Getenv("LOCK")))
	fmt.Println("held")
	context.AfterFunc(lock.Context(), func() { fmt.Println("lost") })

	go standBy(func() error {
		_, err := session.Lock(ctx, os.Getenv("STANDBY_LOCK"))
		return err
	})
	for instances, err := range conclave.WatchInstances(ctx, client, "beacon") {
		fmt.Println(must(instances, err))
	}
}

func useEtcd(ctx context.Context, client *clientv3.Client) {
	// This is the TTL of `etcdctl lock`. The library's 60 s would outlast every fault.
	session := must(concurrency.NewSession(client, concurrency.WithTTL(10)))
	must(client.Put(ctx, os.Getenv("SERVICE")+"/app.test:80", `{"Addr":"app.test:80"}`, clientv3.WithLease(session.Lease())))
	if err := concurrency.NewMutex(session, os.Getenv("LOCK")).Lock(ctx); err != nil {
		log.Fatal(err)
	}
	fmt.Println("held")
	go func() {
		<-session.Done()
		fmt.Println("lost")
	}()

	go standBy(func() error { return concurrency.NewMutex(session, os.Getenv("STANDBY_LOCK")).Lock(ctx) })
	for range time.Tick(500 * time.Millisecond) {
		for response := range client.Watch(clientv3.WithRequireLeader(ctx), "beacon/", clientv3.WithPrefix()) {
			for _, event := range response.Events {
				fmt.Println(string(event.Kv.Value))
			}
		}
	}
}

func standBy(acquire func() error) {
	must(io.ReadAll(os.Stdin))
	if err := acquire(); err != nil {
		log.Print(err)
		return
	}
	fmt.Println("took over")
}
