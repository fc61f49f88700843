package conclave

import (
	"context"
	"errors"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
)

const (
	// A listing begins with pages of minPageKeys. They grow towards pageBytes, because each one costs a round trip.
	minPageKeys = 250
	maxPageKeys = 5000
	pageBytes   = 1 << 20
	// Larger pages need a bulk connection, which is worth its handshake only for more keys than this.
	smallListingKeys = 2500
	maxListings      = 5
)

// list reads the range in pages, and starts again if their revision is compacted meanwhile.
func (r keyRange) list(ctx context.Context) (listed []*mvccpb.KeyValue, revision int64, err error) {
	for range maxListings {
		if listed, revision, err = r.readPages(ctx); !errors.Is(err, rpctypes.ErrCompacted) {
			break
		}
	}
	return listed, revision, err
}

func (r keyRange) readPages(ctx context.Context) (listed []*mvccpb.KeyValue, revision int64, err error) {
	from, limit := r.first, minPageKeys
	for {
		page, err := get(ctx, r.kv, from, clientv3.WithRange(r.end), clientv3.WithLimit(int64(limit)), clientv3.WithRev(revision))
		if code(err) == codes.ResourceExhausted && limit > minPageKeys {
			// The page has exceeded the member's or the client's limit on a response.
			limit = minPageKeys
			continue
		}
		if err != nil {
			return nil, 0, err
		}

		if listed == nil {
			listed, revision = make([]*mvccpb.KeyValue, 0, page.Count), page.Header.Revision
		}
		listed = append(listed, page.Kvs...)
		if !page.More {
			return listed, revision, nil
		}
		from = string(listed[len(listed)-1].Key) + "\x00"
		if cap(listed) > smallListingKeys {
			limit = nextLimit(page.Kvs)
		}
	}
}

// nextLimit sizes a page from the last one. It at most doubles, because later values may be larger.
func nextLimit(last []*mvccpb.KeyValue) int {
	size := 0
	for _, kv := range last {
		size += len(kv.Key) + len(kv.Value)
	}
	fitting := pageBytes / max(size/max(len(last), 1), 1)
	return max(minPageKeys, min(fitting, 2*len(last), maxPageKeys))
}
