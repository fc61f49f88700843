package conclave

import (
	"context"
	"testing"

	pb "github.com/conclave-dev/conclave/clients/go/conclavev1"
	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// oldMember is a member of version 0.1.0 with one lock, which is busy until the key blocker is deleted.
type oldMember struct {
	grpc.ClientConnInterface
	blocker string
}

func (m *oldMember) Invoke(_ context.Context, _ string, request, response any, _ ...grpc.CallOption) error {
	switch request := request.(type) {
	case *pb.AcquireRequest:
		if m.blocker != "" {
			return status.Error(codes.FailedPrecondition, "held")
		}
	case *pb.ReleaseRequest:
		if string(request.Key) == m.blocker {
			m.blocker = ""
		}
	case *etcdserverpb.LeaseTimeToLiveRequest:
		if m.blocker != "" {
			response.(*etcdserverpb.LeaseTimeToLiveResponse).Keys = [][]byte{[]byte(m.blocker)}
		}
	}
	return nil
}

func TestAStrayKeyDoesNotFailTryLock(t *testing.T) {
	for _, c := range []struct {
		name                  string
		isOwned, isAuditFirst bool
		expected              error
	}{
		{name: "stray key"},
		{name: "stray key that a periodic audit deletes", isAuditFirst: true},
		{name: "holder in the same session", isOwned: true, expected: ErrHeld},
	} {
		table := newLockTable(t.Context())
		table.stream = newStream(t.Context(), table)
		member := &oldMember{blocker: "l/7/1000000ff"}
		a := newAdapter(table.stream, member, true)
		a.session.Store(7)
		a.lastPlace = 2 << placeBits
		if c.isOwned {
			a.keys[99] = member.blocker
		}

		entry := must(table.acquire(&pb.AcquireLock{Name: []byte("l"), NoWait: true}))
		a.acquire(entry.request)
		for len(a.waiting) > 0 {
			finish, _ := a.tasks.pop(t.Context())
			if c.isAuditFirst {
				must(0, a.audit())
			}
			must(0, finish())
		}

		isHeld := entry.request.Last.GetState() == pb.LockEvent_HELD
		if err := context.Cause(entry.ctx); err != c.expected || isHeld != (err == nil) {
			t.Errorf("%s: held %v, error %v", c.name, isHeld, err)
		}
	}
}
