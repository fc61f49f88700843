package conclave

import (
	"context"
	"iter"
	"slices"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// ServiceChanges is the difference between two states of a service. The reader may edit it.
// An instance's ID is its address, unless another client registered it under a name. No ID is in both fields.
type ServiceChanges struct {
	// Updated has the instances that are new or have changed, by ID.
	Updated map[string]Instance
	// Removed has the IDs of the instances that have left.
	Removed []string
}

// Instances returns the instances of a service, including unhealthy ones. Invalid records are logged and skipped.
func Instances(ctx context.Context, client *clientv3.Client, service string) ([]Instance, error) {
	listed, _, err := children(client, service).list(ctx)
	return instancesOf(service, listed), err
}

// instancesOf sorts listed, and returns the same instances as a roster, whose indexes only a watch needs.
func instancesOf(service string, listed []*mvccpb.KeyValue) []Instance {
	slices.SortFunc(listed, compareAge)
	prefix := service + "/"
	chosen := make([]rosterEntry, 0, len(listed))
	positions := make(map[string]int, len(listed))
	for _, kv := range listed {
		entry := rosterEntry{kv: kv}
		if entry.id, entry.instance = decodeChild(prefix, string(kv.Key), kv.Value); entry.instance == nil {
			continue
		}
		if position, isShared := positions[entry.id]; !isShared {
			positions[entry.id] = len(chosen)
			chosen = append(chosen, entry)
		} else if comparePreference(&entry, &chosen[position]) > 0 {
			chosen[position] = entry
		}
	}

	instances := slices.Grow([]Instance(nil), len(chosen))
	for _, entry := range chosen {
		instances = append(instances, *entry.instance)
	}
	return instances
}

// WatchInstances follows the result of Instances, in the manner of WatchLeader. A slow reader gets only the newest list.
// Each list is a private copy, so WatchServiceChanges is cheaper for a large service.
func WatchInstances(ctx context.Context, client *clientv3.Client, service string) iter.Seq2[[]Instance, error] {
	keys := children(client, service)
	return func(yield func([]Instance, error) bool) {
		var last []*Instance
		read := func(current *roster) ([]*Instance, bool) {
			previous := last
			last = current.instances()
			return last, !slices.EqualFunc(previous, last, isSameInstance)
		}
		for found, err := range watchRoster(ctx, keys, service, read) {
			if !yield(cloneInstances(found), err) {
				return
			}
		}
	}
}

// WatchServiceChanges first yields all instances of a service, even if there are none. Each later item has the net
// changes since the previous one, also across outages and restores. It ends in the manner of WatchLeader.
func WatchServiceChanges(ctx context.Context, client *clientv3.Client, service string) iter.Seq2[ServiceChanges, error] {
	return watchRoster(ctx, children(client, service), service, func(current *roster) (ServiceChanges, bool) {
		changes := current.takeChanges()
		return changes, len(changes.Updated)+len(changes.Removed) > 0
	})
}

// cloneInstances returns nil if there are none.
func cloneInstances(instances []*Instance) []Instance {
	cloned := slices.Grow([]Instance(nil), len(instances))
	for _, instance := range instances {
		cloned = append(cloned, instance.clone())
	}
	return cloned
}

// watchRoster yields the first result of read, and then each one that read reports as new.
func watchRoster[T any](ctx context.Context, keys keyRange, service string, read func(*roster) (T, bool)) iter.Seq2[T, error] {
	return func(yield func(T, error) bool) {
		current := newRoster(service)
		watchNewest(ctx, keys, current, func() (T, bool) { return read(current) }, yield)
	}
}
