// Uses Consul's Go client. `register ADDRESS` checks registration, and `watch ADDRESS` prints the passing addresses
// of the service "web" after each change.
package main

import (
	"fmt"
	"log"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/consul/api"
)

func must(err error) {
	if err != nil {
		log.Panic(err)
	}
}

func expect[T comparable](got, want T) {
	if got != want {
		log.Panicf("got %v, want %v", got, want)
	}
}

// retry repeats a call that may fail during an election.
func retry(call func() error) {
	deadline := time.Now().Add(time.Minute)
	for err := call(); err != nil; err = call() {
		if time.Now().After(deadline) {
			must(err)
		}
		time.Sleep(100 * time.Millisecond)
	}
}

func register(client *api.Client) {
	agent := client.Agent()
	expectStatus := func(want string) {
		entries, _, err := client.Health().Service("go", "blue", false, nil)
		must(err)
		expect(entries[0].Checks.AggregatedStatus(), want)
		_, local, err := agent.AgentHealthServiceByID("go-1")
		must(err)
		expect(local.AggregatedStatus, want)
	}
	service := &api.AgentServiceRegistration{
		ID: "go-1", Name: "go", Port: 80, Tags: []string{"blue"}, Meta: map[string]string{"key": "value"},
		Check: &api.AgentServiceCheck{TTL: "10m", DeregisterCriticalServiceAfter: "1h"},
	}
	must(agent.ServiceRegister(service))
	expectStatus(api.HealthCritical)
	must(agent.UpdateTTL("service:go-1", "fine", api.HealthPassing))
	expectStatus(api.HealthPassing)
	must(agent.EnableServiceMaintenance("go-1", "upgrade"))
	expectStatus(api.HealthMaint)
	must(agent.DisableServiceMaintenance("go-1"))
	extra := api.AgentServiceCheck{TTL: "10m", Status: api.HealthWarning}
	must(agent.CheckRegister(&api.AgentCheckRegistration{Name: "disk", ServiceID: "go-1", AgentServiceCheck: extra}))
	must(agent.ServiceRegister(service))
	expectStatus(api.HealthWarning)
	must(agent.ServiceRegisterOpts(service, api.ServiceRegisterOpts{ReplaceExistingChecks: true}))
	expectStatus(api.HealthPassing)

	own, _, err := agent.Service("go-1", nil)
	must(err)
	expect(own.Meta["key"], "value")
	name, err := agent.NodeName()
	must(err)
	node, _, err := client.Catalog().Node(name, nil)
	must(err)
	expect(node.Services["go-1"].Port, 80)
	must(agent.ServiceDeregister("go-1"))

	external := &api.CatalogRegistration{Node: "external", Address: "127.0.0.9", Service: &api.AgentService{Service: "go"}}
	_, err = client.Catalog().Register(external, nil)
	must(err)
	listed, _, err := client.Catalog().Service("go", "", nil)
	must(err)
	expect(len(listed), 1)
	expect(listed[0].Address, "127.0.0.9")
	_, _, err = client.Connect().CARoots(nil)
	expect(strings.Contains(fmt.Sprint(err), "501"), true)
}

func watch(client *api.Client) {
	options := &api.QueryOptions{}
	for {
		retry(func() error {
			entries, meta, err := client.Health().Service("web", "", true, options)
			if err != nil {
				return err
			}
			options.WaitIndex = meta.LastIndex
			var addresses []string
			for _, entry := range entries {
				addresses = append(addresses, entry.Service.Address)
			}
			slices.Sort(addresses)
			fmt.Println(addresses)
			return nil
		})
	}
}

func main() {
	client, err := api.NewClient(&api.Config{Address: os.Args[2]})
	must(err)
	if os.Args[1] == "register" {
		register(client)
	} else {
		watch(client)
	}
}
