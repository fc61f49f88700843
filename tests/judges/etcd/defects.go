package main

import (
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"conclave.test/judges/members"
)

// A defect makes correct members look faulty to the clients that record the history.
type defect string

const (
	// A member answers linearizable reads without asking the leader.
	staleRead defect = "stale-read"
	// One watch response lacks one event.
	lostEvent defect = "lost-event"
	// A read at a past revision returns the revision before it.
	wrongPast defect = "wrong-past"
	// One large value has one wrong bit.
	flippedBit defect = "flipped-bit"
	// A member forgets acknowledged writes. The fault roll-back plants this one.
	lostWrites defect = "lost-writes"
)

// plantDefect alters a message on its way between a client and a member.
func (c *codec) plantDefect(message proto.Message) {
	switch m := message.(type) {
	case *pb.RangeRequest:
		if c.defect == staleRead && string(m.Key) != members.ReadinessKey {
			m.Serializable = true
		}
		if c.defect == wrongPast && m.Revision > 2 && m.Revision < c.watched.revision() {
			m.Revision--
		}
	case *pb.RangeResponse:
		for _, pair := range m.Kvs {
			if c.defect == flippedBit && len(pair.Value) >= largeValueBytes && c.count("large values", 1) == 20 {
				pair.Value[largeValueBytes-1] ^= 1
			}
		}
	case *pb.WatchResponse:
		if c.defect == lostEvent && len(m.Events) > 2 && c.count("long watch responses", 1) == 2 {
			m.Events = slices.Delete(m.Events, 1, 2)
		}
	}
}
