package main

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/go-zookeeper/zk"
)

// store is what ZooKeeper and Consul have in common with etcd, for client i and key n.
type store interface {
	put(i, n int, value []byte) error
	// A fresh get sees all that was acknowledged before it, as far as the system can promise that.
	get(i, n int, fresh bool) ([]byte, error)
}

func other(o options) (result, error) {
	if !slices.Contains([]string{"put", "get", "get-local"}, o.load) {
		return result{}, fmt.Errorf("%s has no load %q", o.system, o.load)
	}
	var s store
	switch o.system {
	case "consul":
		s = consul{o.endpoints, &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: o.clients, DisableCompression: true}}}
	case "zookeeper":
		var z zookeeper
		for range min(o.connections, o.clients) {
			c, _, err := zk.Connect([]string{o.endpoints}, 30*time.Second, zk.WithLogger(log.New(io.Discard, "", 0)))
			if err != nil {
				return result{}, err
			}
			defer c.Close()
			z = append(z, c)
		}
		s = z
	default:
		return result{}, fmt.Errorf("no system %q", o.system)
	}
	if err := fillOther(s, o); err != nil {
		return result{}, fmt.Errorf("filling the store: %w", err)
	}
	return drive(context.Background(), o, func(_ context.Context, i, _ int) error {
		if o.load == "put" {
			return s.put(i, rand.IntN(o.keys), value(o.value))
		}
		found, err := s.get(i, rand.IntN(o.keys), o.load == "get")
		if err == nil && len(found) != o.value {
			return fmt.Errorf("a get found %d bytes", len(found))
		}
		return err
	})
}

// fillOther writes all keys, and then one more, which says that they are there.
func fillOther(s store, o options) error {
	if _, err := s.get(0, o.keys, true); err == nil {
		return nil
	}
	var group sync.WaitGroup
	failures := make([]error, o.clients)
	for i := range failures {
		group.Go(func() {
			for n := i; n < o.keys && failures[i] == nil; n += o.clients {
				failures[i] = s.put(i, n, value(o.value))
			}
		})
	}
	group.Wait()
	if err := cmp.Or(failures...); err != nil {
		return err
	}
	return s.put(0, o.keys, nil)
}

type zookeeper []*zk.Conn

func znode(n int) string { return fmt.Sprintf("/bench%08d", n) }

func (z zookeeper) put(i, n int, value []byte) error {
	_, err := z[i%len(z)].Set(znode(n), value, -1)
	if errors.Is(err, zk.ErrNoNode) {
		_, err = z[i%len(z)].Create(znode(n), value, 0, zk.WorldACL(zk.PermAll))
	}
	return err
}

// One server alone has nothing to catch up with, so no sync goes before a fresh get.
func (z zookeeper) get(i, n int, _ bool) ([]byte, error) {
	found, _, err := z[i%len(z)].Get(znode(n))
	return found, err
}

type consul struct {
	address string
	client  *http.Client
}

func (c consul) put(_, n int, value []byte) error {
	_, err := c.call(http.MethodPut, key(n), value)
	return err
}

func (c consul) get(_, n int, fresh bool) ([]byte, error) {
	if fresh {
		return c.call(http.MethodGet, key(n)+"?raw&consistent", nil)
	}
	return c.call(http.MethodGet, key(n)+"?raw&stale", nil)
}

func (c consul) call(method, path string, body []byte) ([]byte, error) {
	request, err := http.NewRequest(method, "http://"+c.address+"/v1/kv/"+path, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	response, err := c.client.Do(request)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return nil, errors.New(response.Status)
	}
	return io.ReadAll(response.Body)
}
