// A Kitex server for the service "echo". Its arguments are its address, the members, a user and a password.
// Every second, it prints the instances that Kitex's callers would get.
package main

import (
	"context"
	"fmt"
	"log"
	"net"
	"os"
	"strings"
	"time"

	"github.com/cloudwego/kitex/pkg/discovery"
	"github.com/cloudwego/kitex/pkg/rpcinfo"
	"github.com/cloudwego/kitex/pkg/serviceinfo"
	"github.com/cloudwego/kitex/server"
	etcd "github.com/kitex-contrib/registry-etcd"
)

const service = "echo"

func main() {
	address, err := net.ResolveTCPAddr("tcp", os.Args[1])
	must(err)
	hosts, user, password := strings.Split(os.Args[2], ","), os.Args[3], os.Args[4]

	resolver, err := etcd.NewEtcdResolver(hosts, etcd.WithAuthOpt(user, password))
	must(err)
	go printInstances(resolver)

	registry, err := etcd.NewEtcdRegistry(hosts, etcd.WithAuthOpt(user, password))
	must(err)
	echo := server.NewServer(
		server.WithServiceAddr(address),
		server.WithRegistry(registry),
		server.WithServerBasicInfo(&rpcinfo.EndpointBasicInfo{ServiceName: service}),
	)
	must(echo.RegisterService(&serviceinfo.ServiceInfo{ServiceName: service}, &struct{}{}))
	must(echo.Run())
}

func printInstances(resolver discovery.Resolver) {
	for range time.Tick(time.Second) {
		found, err := resolver.Resolve(context.Background(), service)
		if err != nil {
			log.Print(err)
			continue
		}

		var addresses []string
		for _, instance := range found.Instances {
			addresses = append(addresses, instance.Address().String())
		}
		fmt.Println("instances:", strings.Join(addresses, " "))
	}
}

func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
