// Pool runs many applications of the site test in one process, each with its own client and connections.
// tests/tools/src/bin/site/planned/fleet.rs describes its input and output.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"runtime/debug"
	"strings"

	conclave "github.com/conclave-dev/conclave/clients/go"
	clientv3 "go.etcd.io/etcd/client/v3"
)

type application struct {
	Name, Twin, Service, Endpoints, User string
	Files                                conclave.CredentialFiles
}

func main() {
	// Each collection scans the stacks of all applications.
	debug.SetGCPercent(400)

	allStarted := make(chan struct{})
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		var app application
		if err := json.Unmarshal(input.Bytes(), &app); err != nil {
			log.Fatal(err)
		}
		go func() { log.Println(app.Name, "ended:", app.run(context.Background(), allStarted)) }()
	}
	close(allStarted)
	select {}
}

// connect returns a client that only Conclave's package can use. That package has its own connection and login.
// Those of etcd's client would stay unused, and take most of the CPU time that all applications here share.
func (a application) connect() (*clientv3.Client, error) {
	config := clientv3.Config{Endpoints: strings.Split(a.Endpoints, ","), Username: a.User}
	if err := a.Files.Apply(&config); err != nil {
		return nil, err
	}

	withoutLogin := config
	withoutLogin.Username = ""
	client, err := clientv3.New(withoutLogin)
	if err != nil {
		return nil, err
	}
	client.Username = config.Username
	client.Password = config.Password
	return client, client.ActiveConnection().Close()
}

func (a application) run(ctx context.Context, allStarted <-chan struct{}) error {
	client, err := a.connect()
	if err != nil {
		return err
	}

	if _, err := conclave.NewRegistration(ctx, client, a.Service, conclave.Instance{Address: "app.test:80"}, conclave.Options{}); err != nil {
		return err
	}
	session, err := conclave.NewSession(ctx, client, conclave.Options{})
	if err != nil {
		return err
	}
	lock, err := session.Lock(ctx, a.Name)
	if err != nil {
		return err
	}
	fmt.Println(a.Name, "held")
	context.AfterFunc(lock.Context(), func() {
		fmt.Println(a.Name, "lost")
		log.Println(a.Name, "lost its lock:", context.Cause(lock.Context()))
	})

	go a.standBy(ctx, session, allStarted)
	for instances, err := range conclave.WatchInstances(ctx, client, "beacon") {
		if err != nil {
			return err
		}
		fmt.Println(a.Name, instances)
	}
	return nil
}

func (a application) standBy(ctx context.Context, session *conclave.Session, allStarted <-chan struct{}) {
	<-allStarted
	if _, err := session.Lock(ctx, a.Twin); err != nil {
		log.Println(a.Name, "no longer stands by:", err)
		return
	}
	fmt.Println(a.Name, "took over")
}
