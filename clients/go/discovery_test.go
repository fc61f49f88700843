package conclave

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"maps"
	"math/rand/v2"
	"reflect"
	"slices"
	"testing"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

func weighted(address string, weight uint32) Instance {
	return Instance{Address: address, Weight: weight, Labels: map[string]string{}}
}

// The revisions repeat and go back, as they do after a restore.
func TestReportedChangesAddUpToAFreshListing(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	keys := snapshot{}
	followed := newRoster("web")
	known := map[string]Instance{}
	for range 2000 {
		var events []*clientv3.Event
		for range random.IntN(5) {
			instance := weighted(fmt.Sprintf("a:%d", 1+random.IntN(3)), 1+random.Uint32N(2))
			instance.Unhealthy = random.IntN(2) == 0
			key := fmt.Sprintf("web/a:%d%s", 1+random.IntN(3), []string{"", "#0000000000000001", "/nested"}[random.IntN(3)])
			event := &clientv3.Event{Kv: &mvccpb.KeyValue{
				Key: []byte(key), Value: []byte(must(instance.encode())), CreateRevision: random.Int64N(3), ModRevision: random.Int64N(3),
			}}
			keys[key] = event.Kv
			if random.IntN(3) == 0 {
				event.Type = clientv3.EventTypeDelete
				delete(keys, key)
			}
			events = append(events, event)
		}
		if random.IntN(2) == 0 {
			followed.replace(keys)
		} else {
			followed.apply(events)
		}

		changes := followed.takeChanges()
		for id, instance := range changes.Updated {
			if reflect.DeepEqual(known[id], instance) {
				t.Fatal(id, "has not changed")
			}
		}
		for _, id := range changes.Removed {
			if _, isKnown := known[id]; !isKnown {
				t.Fatal(id, "was never reported")
			}
			delete(known, id)
		}
		maps.Copy(known, changes.Updated)

		fresh := newRoster("web")
		fresh.replace(keys)
		if !reflect.DeepEqual(known, fresh.takeChanges().Updated) || !reflect.DeepEqual(followed.instances(), fresh.instances()) {
			t.Fatal(known, keys)
		}
		if listed := instancesOf("web", slices.Collect(maps.Values(keys))); !reflect.DeepEqual(listed, cloneInstances(fresh.instances())) {
			t.Fatal(listed, keys)
		}
	}
}

func TestAnUnchangedRecordIsNotDecodedAgain(t *testing.T) {
	followed := newRoster("web")
	listAt := func(revision int64) *Instance {
		followed.replace(snapshot{"web/a:1": {Key: []byte("web/a:1"), Value: []byte(`{"Addr":"a:1"}`), ModRevision: revision}})
		return followed.instances()[0]
	}
	if listAt(1) != listAt(2) {
		t.Fatal("the instance is a new one")
	}
}

// scriptedWatcher gives each watch the next of its channels, or a real watch once none is left.
type scriptedWatcher struct {
	clientv3.Watcher
	watches chan clientv3.WatchChan
}

func (w scriptedWatcher) Watch(ctx context.Context, key string, options ...clientv3.OpOption) clientv3.WatchChan {
	select {
	case responses := <-w.watches:
		return responses
	default:
		return w.Watcher.Watch(ctx, key, options...)
	}
}

func TestServiceChangesAreMergedAndSurviveANewListing(t *testing.T) {
	client, _ := connect(t)
	ctx, cancel := context.WithCancel(withinAMinute(t))
	defer cancel()
	responses := make(chan clientv3.WatchResponse)
	watcher := scriptedWatcher{client.Watcher, make(chan clientv3.WatchChan, 1)}
	watcher.watches <- responses
	client.Watcher = watcher
	next, stop := iter.Pull2(WatchServiceChanges(ctx, client, t.Name()))
	defer stop()
	expectNext(t, next, ServiceChanges{Updated: map[string]Instance{}})

	for weight := range uint32(10) {
		kv := &mvccpb.KeyValue{Key: []byte(t.Name() + "/a:1"), Value: []byte(must(weighted("a:1", weight).encode()))}
		responses <- clientv3.WatchResponse{Events: []*clientv3.Event{{Kv: kv}}}
	}
	// Once this is received, the earlier ones are applied.
	responses <- clientv3.WatchResponse{}
	expectNext(t, next, ServiceChanges{Updated: map[string]Instance{"a:1": weighted("a:1", 9)}})

	// Like a restored cluster, this one has never heard of a:1.
	must(commit(ctx, client, nil, clientv3.OpPut(t.Name()+"/b:1", must(weighted("b:1", 1).encode()))))
	close(responses)
	expectNext(t, next, ServiceChanges{Updated: map[string]Instance{"b:1": weighted("b:1", 1)}, Removed: []string{"a:1"}})

	must(commit(ctx, client, nil, clientv3.OpDelete(t.Name()+"/b:1")))
	expectNext(t, next, ServiceChanges{Updated: map[string]Instance{}, Removed: []string{"b:1"}})
	cancel()
	if _, err, _ := next(); !errors.Is(err, context.Canceled) {
		t.Fatal(err)
	}
}
