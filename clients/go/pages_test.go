package conclave

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// pagedKeys serves pages of up to maxKeys, and records the limit of each request.
type pagedKeys struct {
	etcdserverpb.KVClient
	kvs     []*mvccpb.KeyValue
	maxKeys int
	limits  []int64
}

func (p *pagedKeys) Range(_ context.Context, request *etcdserverpb.RangeRequest, _ ...grpc.CallOption) (*etcdserverpb.RangeResponse, error) {
	p.limits = append(p.limits, request.Limit)
	rest := p.kvs[slices.IndexFunc(p.kvs, func(kv *mvccpb.KeyValue) bool { return string(kv.Key) >= string(request.Key) }):]
	page := rest[:min(len(rest), int(request.Limit))]
	if len(page) > p.maxKeys {
		return nil, status.Error(codes.ResourceExhausted, "the response is too large")
	}
	header := &etcdserverpb.ResponseHeader{Revision: 1}
	return &etcdserverpb.RangeResponse{Header: header, Kvs: page, Count: int64(len(rest)), More: len(page) < len(rest)}, nil
}

func TestPagesGrowAsFarAsTheirBytesAllow(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		keys, bytesPerKey, maxKeys int
		limits                     []int64
		fails                      bool
	}{
		"small values":          {15_000, 64, 15_000, []int64{250, 500, 1000, 2000, 4000, 5000, 5000}, false},
		"medium values":         {2700, 2 << 10, 2700, []int64{250, 500, 512, 512, 512, 512}, false},
		"large values":          {2750, 64 << 10, 2750, slices.Repeat([]int64{250}, 11), false},
		"few keys":              {1000, 64, 1000, []int64{250, 250, 250, 250}, false},
		"a refused larger page": {2700, 64, 300, slices.Repeat([]int64{250, 500}, 10), false},
		"a refused first page":  {300, 64, 100, []int64{250}, true},
	} {
		member := &pagedKeys{maxKeys: c.maxKeys}
		value := []byte(strings.Repeat("x", c.bytesPerKey-8))
		for number := range c.keys {
			member.kvs = append(member.kvs, &mvccpb.KeyValue{Key: fmt.Appendf(nil, "k/%06d", number), Value: value})
		}

		listed, _, err := keyRange{kv: clientv3.NewKVFromKVClient(member, nil), first: "k/", end: "k0"}.list(t.Context())
		if (err != nil) != c.fails || err == nil && !slices.Equal(listed, member.kvs) || !slices.Equal(member.limits, c.limits) {
			t.Errorf("%s: %d keys with the limits %v: %v", name, len(listed), member.limits, err)
		}
	}
}
