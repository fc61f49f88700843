package main

import (
	"context"
	"maps"

	conclave "github.com/conclave-dev/conclave/clients/go"
)

const deployedService = "web"

func followInstances() {
	go func() {
		for instances, err := range conclave.WatchInstances(context.Background(), connect(*endpoints), deployedService) {
			recordUpdate(len(must(instances, err)))
		}
	}()
	answer(nil)
}

func followChanges() {
	go func() {
		known := map[string]conclave.Instance{}
		for changes, err := range conclave.WatchServiceChanges(context.Background(), connect(*endpoints), deployedService) {
			maps.Copy(known, must(changes, err).Updated)
			for _, id := range changes.Removed {
				delete(known, id)
			}
			recordUpdate(len(known))
		}
	}()
	answer(nil)
}

func listOnRequest() {
	client := connect(*endpoints)
	answer(func(string) {
		recordUpdate(len(must(conclave.Instances(context.Background(), client, deployedService))))
	})
}

func recordUpdate(instances int) {
	mutex.Lock()
	defer mutex.Unlock()
	counters["instances"] = float64(instances)
	counters["updates"]++
}
