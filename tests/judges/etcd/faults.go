package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"regexp"
	"syscall"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"conclave.test/judges/members"
)

// inject causes a fault, ends it, and waits until every member serves again.
func (t *trial) inject(fault string) {
	log.Println("fault", fault)
	leader, follower, err := t.cluster.Roles()
	check(err)

	switch fault {
	case "none":
		t.awaitRevisions(200)
	case "kill-leader":
		t.outage(syscall.SIGKILL, leader, rand.N(60))
	case "kill-follower":
		t.outage(syscall.SIGKILL, follower, rand.N(60))
	case "stop-leader":
		t.outage(syscall.SIGTERM, leader, rand.N(60))
	case "kill-all":
		t.killAll()
	case "defragment-and-kill":
		go leader.Client.Defragment(context.Background(), leader.Endpoint)
		time.Sleep(rand.N(100 * time.Millisecond))
		t.killAll()
	case "pause-leader":
		t.pause(leader, func() { t.awaitRevisions(60) })
	case "isolate-leader":
		t.isolate(leader, 60, rand.N(2) == 0)
	case "isolate-follower":
		t.isolate(follower, 60, rand.N(2) == 0)
	case "cut-one-link":
		t.cutLink(leader, follower)
	case "snapshot-after-partition":
		// Watches stay open on the member that installs the snapshot.
		t.untilSnapshot(func(m *members.Member, revisions int) { t.isolate(m, revisions, true) })
	case "snapshot-after-outage":
		t.untilSnapshot(func(m *members.Member, revisions int) { t.outage(syscall.SIGKILL, m, revisions) })
	case "snapshot-and-kills":
		t.untilSnapshot(t.killWhileCatchingUp)
	case "move-leader":
		t.moveLeader()
	case "replace":
		t.replaceMember()
	case "one-after-another":
		choices := []string{"kill-leader", "kill-all", "pause-leader", "isolate-leader", "isolate-follower", "move-leader"}
		for range 4 {
			t.inject(choices[rand.N(len(choices))])
		}
	case "overlapping":
		t.overlapFaults()
	case "roll-back":
		t.rollBack(leader)
	default:
		panic("unknown fault " + fault)
	}
	check(t.cluster.AwaitReady())
}

// awaitRevisions measures time in writes, so that a slow machine takes longer but tests no less.
func (t *trial) awaitRevisions(n int) {
	reached := t.watched.revision()
	for target := reached + int64(n); reached < target; reached = t.watched.revision() {
		check(members.Await("a write", func(context.Context) error {
			if t.watched.revision() == reached {
				return fmt.Errorf("no watcher saw a revision after %d", reached)
			}
			return nil
		}))
	}
}

func (t *trial) randomMember() *members.Member {
	return t.cluster.Members[rand.N(len(t.cluster.Members))]
}

// outage stops a member, and starts it again after the others have written some revisions.
func (t *trial) outage(signal syscall.Signal, m *members.Member, revisions int) {
	t.count("members killed or stopped", 1)
	check(members.Stop(signal, m))
	t.awaitRevisions(revisions)
	check(m.Start())
}

func (t *trial) killAll() {
	t.count("members killed or stopped", len(t.cluster.Members))
	check(members.Stop(syscall.SIGKILL, t.cluster.Members...))
	for _, m := range t.cluster.Members {
		check(m.Start())
	}
}

func (t *trial) killWhileCatchingUp(m *members.Member, revisions int) {
	t.outage(syscall.SIGKILL, m, revisions)
	for range 4 {
		time.Sleep(rand.N(700 * time.Millisecond))
		t.outage(syscall.SIGKILL, m, 0)
	}
}

func (t *trial) pause(m *members.Member, meanwhile func()) {
	t.count("pauses", 1)
	m.Signal(syscall.SIGSTOP)
	meanwhile()
	m.Signal(syscall.SIGCONT)
}

func (t *trial) cut(description string, loses bool, cuts func(from, to *members.Member) bool) {
	t.count("partitions", 1)
	t.cluster.Cut(description, members.Partition{Cuts: cuts, Loses: loses})
}

// isolate cuts a member off from the others, while they write some revisions.
func (t *trial) isolate(m *members.Member, revisions int, loses bool) {
	t.cut("all links of "+m.Name, loses, func(from, to *members.Member) bool { return from == m || to == m })
	defer t.cluster.Heal()

	// The member may still apply entries that it has received.
	time.Sleep(time.Second)
	before := must(m.Status()).Header.Revision
	t.awaitRevisions(revisions)
	if must(m.Status()).Header.Revision > before+int64(revisions)/2 {
		panic("the partition did not isolate " + m.Name)
	}
}

func (t *trial) cutLink(a, b *members.Member) {
	t.cut(a.Name+" from "+b.Name, false, func(from, to *members.Member) bool {
		return from == a && to == b || from == b && to == a
	})
	time.Sleep(4 * time.Second)
	t.cluster.Heal()
}

// untilSnapshot makes a member fall further and further behind, until one installs a snapshot.
func (t *trial) untilSnapshot(fallBehind func(m *members.Member, revisions int)) {
	before := t.installedSnapshots()
	for _, revisions := range []int{150, 300, 600} {
		fallBehind(t.randomMember(), revisions)
		check(t.cluster.AwaitReady())
		t.awaitRevisions(20)
		if t.installedSnapshots() > before {
			return
		}
	}
	panic("no member installed a snapshot")
}

// snapshotMessage matches Conclave's log message, and etcd's.
var snapshotMessage = regexp.MustCompile(`(installed|applied) snapshot`)

func (t *trial) installedSnapshots() (count int) {
	for _, m := range t.cluster.Members {
		count += len(snapshotMessage.FindAllIndex(must(os.ReadFile(m.LogFile)), -1))
	}
	return count
}

func (t *trial) moveLeader() {
	for range 4 {
		check(members.Await("a leader transfer", func(ctx context.Context) error {
			leader, follower, err := t.cluster.Roles()
			check(err)
			_, err = leader.Client.MoveLeader(ctx, must(follower.Status()).Header.MemberId)
			return err
		}))
		t.awaitRevisions(25)
	}
}

// replaceMember removes a member, and adds an empty one at the same address.
func (t *trial) replaceMember() {
	order := rand.Perm(len(t.cluster.Members))
	replaced, other := t.cluster.Members[order[0]], t.cluster.Members[order[1]]
	id := must(replaced.Status()).Header.MemberId

	// An attempt that timed out may have succeeded, which the next one then reports as an error.
	change := func(goal string, alreadyDone error, attempt func(context.Context) error) {
		check(members.Await(goal, func(ctx context.Context) error {
			if err := attempt(ctx); !errors.Is(err, alreadyDone) {
				return err
			}
			return nil
		}))
		t.awaitRevisions(30)
	}

	replaced.AllowExit()
	change("the removal", rpctypes.ErrMemberNotFound, func(ctx context.Context) error {
		_, err := other.Client.MemberRemove(ctx, id)
		return err
	})
	check(members.Stop(syscall.SIGKILL, replaced))
	check(os.RemoveAll(replaced.DataDir))

	change("the addition", rpctypes.ErrPeerURLExist, func(ctx context.Context) error {
		_, err := other.Client.MemberAdd(ctx, []string{replaced.PeerURL})
		return err
	})
	replaced.InitialState = "existing"
	check(replaced.Start())
}

// overlapFaults kills, pauses and partitions members without waiting for the cluster to recover.
func (t *trial) overlapFaults() {
	defer t.cluster.Heal()
	for range 14 {
		m, loses := t.randomMember(), rand.N(2) == 0
		switch rand.N(7) {
		case 0, 1, 2:
			t.outage(syscall.SIGKILL, m, 0)
		case 3:
			t.pause(m, func() { time.Sleep(rand.N(2 * time.Second)) })
		case 4:
			t.cut("all links of "+m.Name, loses, func(from, to *members.Member) bool { return from == m || to == m })
		case 5:
			t.cut("the links to "+m.Name, loses, func(_, to *members.Member) bool { return to == m })
		case 6:
			t.cluster.Heal()
		}
		time.Sleep(rand.N(1500 * time.Millisecond))
	}
}

// rollBack plants the defect lostWrites: the only member returns with an older copy of its data.
func (t *trial) rollBack(m *members.Member) {
	older := m.DataDir + ".older"
	check(members.Stop(syscall.SIGKILL, m))
	check(os.CopyFS(older, os.DirFS(m.DataDir)))
	check(m.Start())
	t.awaitRevisions(60)

	check(members.Stop(syscall.SIGKILL, m))
	check(os.RemoveAll(m.DataDir))
	check(os.Rename(older, m.DataDir))
	check(m.Start())
}
