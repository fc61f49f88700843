package conclave

import (
	"cmp"
	"context"
	"errors"
	"iter"
	"maps"
	"sync"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// Value is the state of a key. It is the zero value while the key does not exist.
type Value struct {
	Text   string
	Exists bool
}

// Watch yields the current value of a key and then each new one, in the manner of WatchPrefix.
func Watch(ctx context.Context, client *clientv3.Client, key string) iter.Seq2[Value, error] {
	return func(yield func(Value, error) bool) {
		if key == "" {
			yield(Value{}, errors.New("conclave: a watch needs a key"))
			return
		}
		for values, err := range watchValues(ctx, newKeyRange(client, "", key, "")) {
			text, exists := values[key]
			if !yield(Value{text, exists}, err) {
				return
			}
		}
	}
}

// WatchPrefix yields all keys that start with prefix and their values, at first and after each change. Each map shows
// one revision, and the reader may edit it. A slow reader gets only the newest. It catches up after outages, compactions
// and restores. Its last item is an error: the cause of ctx, or one that a retry cannot clear.
func WatchPrefix(ctx context.Context, client *clientv3.Client, prefix string) iter.Seq2[map[string]string, error] {
	// A zero byte is the lowest key.
	return watchValues(ctx, newKeyRange(client, "", cmp.Or(prefix, "\x00"), clientv3.GetPrefixRangeEnd(prefix)))
}

func watchValues(ctx context.Context, keys keyRange) iter.Seq2[map[string]string, error] {
	return func(yield func(map[string]string, error) bool) {
		current := valuesByKey{}
		var last valuesByKey
		read := func() (map[string]string, bool) {
			if last != nil && maps.Equal(last, current) {
				return nil, false
			}
			last = maps.Clone(current)
			return maps.Clone(current), true
		}
		watchNewest(ctx, keys, &current, read, yield)
	}
}

// mirror is a copy of a range, in the form that its reader needs.
type mirror interface {
	replace(snapshot)
	apply([]*clientv3.Event)
}

type valuesByKey map[string]string

func (v *valuesByKey) replace(keys snapshot) {
	*v = make(valuesByKey, len(keys))
	for key, kv := range keys {
		(*v)[key] = string(kv.Value)
	}
}

func (v *valuesByKey) apply(events []*clientv3.Event) {
	for _, event := range events {
		if event.Type == clientv3.EventTypeDelete {
			delete(*v, string(event.Kv.Key))
		} else {
			(*v)[string(event.Kv.Key)] = string(event.Kv.Value)
		}
	}
}

// watchNewest yields the first result of read, and then each one that read reports as new.
// A goroutine updates current, so that no events queue up behind a slow reader.
func watchNewest[T any](ctx context.Context, keys keyRange, current mirror, read func() (T, bool), yield func(T, error) bool) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var mutex sync.Mutex // guards current
	changed := make(chan struct{}, 1)
	var err error // set before changed is closed
	go func() {
		defer close(changed)
		err = keys.follow(ctx, func(found snapshot, events []*clientv3.Event) bool {
			mutex.Lock()
			defer mutex.Unlock()
			if events == nil {
				current.replace(found)
			} else {
				current.apply(events)
			}
			notify(changed)
			return true
		})
	}()

	isFirst := true
	for range changed {
		mutex.Lock()
		value, isNew := read()
		mutex.Unlock()
		if (isFirst || isNew) && ctx.Err() == nil && !yield(value, nil) {
			return
		}
		isFirst = false
	}
	var none T
	yield(none, err)
}
