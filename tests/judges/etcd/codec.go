package main

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"
)

// A codec encodes the messages of every gRPC client in this process, because the imported clients offer no other hook.
//
// It pads the values that clients write, and checks and removes the padding when they read. It also delays compactions,
// and plants defects.
type codec struct {
	*findings
	defect  defect
	watched *watermark
}

// errWithheld marks a request in the history that never reached a member.
var errWithheld = errors.New("the judge withheld this compaction")

func (c *codec) Name() string { return "proto" }

func (c *codec) Marshal(value any) ([]byte, error) {
	message := proto.Clone(value.(proto.Message))
	switch request := message.(type) {
	case *pb.PutRequest:
		request.Value = pad(request.Value)
	case *pb.TxnRequest:
		for _, operation := range slices.Concat(request.Success, request.Failure) {
			if put := operation.GetRequestPut(); put != nil {
				put.Value = pad(put.Value)
			}
		}
	case *pb.CompactionRequest:
		if !c.awaitWatched(request.Revision) {
			return nil, errWithheld
		}
	}

	c.plantDefect(message)
	return proto.Marshal(message)
}

func (c *codec) Unmarshal(data []byte, value any) error {
	message := value.(proto.Message)
	if err := proto.Unmarshal(data, message); err != nil {
		return err
	}
	c.plantDefect(message)

	switch response := message.(type) {
	case *pb.RangeResponse:
		c.unpad(response.Kvs...)
	case *pb.RangeStreamResponse:
		c.unpad(response.GetRangeResponse().GetKvs()...)
	case *pb.TxnResponse:
		for _, operation := range response.Responses {
			c.unpad(operation.GetResponseRange().GetKvs()...)
		}
	case *pb.WatchResponse:
		for _, event := range response.Events {
			c.unpad(event.Kv, event.PrevKv)
		}
	}
	return nil
}

// awaitWatched briefly waits for a watcher to see a revision, because orderWrites needs the events that a compaction deletes.
func (c *codec) awaitWatched(revision int64) bool {
	for start := time.Now(); c.watched.revision() < revision; time.Sleep(2 * time.Millisecond) {
		if time.Since(start) > 200*time.Millisecond {
			return false
		}
	}
	return true
}

// largeValueBytes is the size at which Conclave starts to store a value apart from its key.
const largeValueBytes = 3072

// pad appends a separator and random bytes to most values. The value itself determines them.
func pad(value []byte) []byte {
	seed := sha256.Sum256(value)
	size := []int{0, 0, 0, 200, largeValueBytes - 1, largeValueBytes, largeValueBytes + 1, 6000}[seed[0]%8]
	if seed[1] < 3 {
		size = 80_000
	}
	if size <= len(value) {
		return value
	}

	padded := make([]byte, size)
	rand.NewChaCha8(seed).Read(padded)
	padded[copy(padded, value)] = '|'
	return padded
}

func (c *codec) unpad(pairs ...*mvccpb.KeyValue) {
	for _, pair := range pairs {
		if len(pair.GetValue()) == 0 {
			continue
		}
		value, _, _ := bytes.Cut(pair.Value, []byte("|"))
		if !bytes.Equal(pad(value), pair.Value) {
			c.report("damaged value", fmt.Errorf("%q at revision %d (%d bytes)", pair.Key, pair.ModRevision, len(pair.Value)))
		}
		pair.Value = bytes.Clone(value)
	}
}
