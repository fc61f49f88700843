package conclave

import (
	"context"
	"errors"
	"iter"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/namespace"
)

func writeKeys(t *testing.T, client *clientv3.Client, writes ...clientv3.Op) {
	t.Helper()
	must(commit(withinAMinute(t), kvOf(client), nil, writes...))
}

func TestAWatchTellsAnEmptyValueFromAMissingKey(t *testing.T) {
	client, _ := connect(t)
	ctx, cancel := context.WithCancel(withinAMinute(t))
	defer cancel()
	key := t.Name()
	next, stop := iter.Pull2(Watch(ctx, client, key))
	defer stop()
	expectNext(t, next, Value{})

	writeKeys(t, client, clientv3.OpPut(key, ""), clientv3.OpPut(key+"/other", "x"))
	expectNext(t, next, Value{Exists: true})
	writeKeys(t, client, clientv3.OpPut(key, "one"))
	expectNext(t, next, Value{"one", true})
	writeKeys(t, client, clientv3.OpDelete(key))
	expectNext(t, next, Value{})

	cancel()
	if _, err, _ := next(); !errors.Is(err, context.Canceled) {
		t.Error(err)
	}
	for _, err := range Watch(t.Context(), client, "") {
		if err == nil {
			t.Fatal("an empty key was accepted")
		}
	}
}

func TestAPrefixIsFollowedInWholeTransactions(t *testing.T) {
	client, _ := connect(t)
	a, b := t.Name()+"/a", t.Name()+"/b"
	writeKeys(t, client, clientv3.OpPut(a, "1"), clientv3.OpPut(t.Name()+"0", "outside"))
	next, stop := iter.Pull2(WatchPrefix(withinAMinute(t), client, t.Name()+"/"))
	defer stop()
	first, err, _ := next()
	if err != nil || len(first) != 1 || first[a] != "1" {
		t.Fatal(first, err)
	}

	// The reader's own edit hides no change, and a write of the same value is none.
	first[a], first[b] = "2", "2"
	writeKeys(t, client, clientv3.OpPut(a, "1"))
	writeKeys(t, client, clientv3.OpPut(a, "2"), clientv3.OpPut(b, "2"))
	expectNext(t, next, map[string]string{a: "2", b: "2"})
	writeKeys(t, client, clientv3.OpDelete(a), clientv3.OpDelete(b))
	expectNext(t, next, map[string]string{})
}

func TestAnEmptyPrefixCoversANamespace(t *testing.T) {
	client, _ := connect(t)
	writeKeys(t, client, clientv3.OpPut(t.Name()+"/a", "1"))
	client.KV = namespace.NewKV(client.KV, t.Name()+"/")
	client.Watcher = namespace.NewWatcher(client.Watcher, t.Name()+"/")

	next, stop := iter.Pull2(WatchPrefix(withinAMinute(t), client, ""))
	defer stop()
	expectNext(t, next, map[string]string{"a": "1"})
}
