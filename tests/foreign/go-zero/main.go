// A go-zero server that takes its settings from the file in its argument.
// Every second, it prints the instances that go-zero's callers would get.
package main

import (
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	"github.com/zeromicro/go-zero/core/conf"
	"github.com/zeromicro/go-zero/core/discov"
	"github.com/zeromicro/go-zero/zrpc"
	"google.golang.org/grpc"
)

func main() {
	var settings zrpc.RpcServerConf
	conf.MustLoad(os.Args[1], &settings)

	etcd := settings.Etcd
	subscriber, err := discov.NewSubscriber(etcd.Hosts, etcd.Key, discov.WithSubEtcdAccount(etcd.User, etcd.Pass))
	if err != nil {
		log.Fatal(err)
	}
	go func() {
		for range time.Tick(time.Second) {
			fmt.Println("instances:", strings.Join(subscriber.Values(), " "))
		}
	}()

	zrpc.MustNewServer(settings, func(*grpc.Server) {}).Start()
}
