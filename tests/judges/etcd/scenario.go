package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"runtime/debug"
	"strings"
	"time"

	"go.etcd.io/etcd/tests/v3/robustness/client"
	"go.etcd.io/etcd/tests/v3/robustness/identity"
	"go.etcd.io/etcd/tests/v3/robustness/traffic"
	"go.uber.org/zap"
	"google.golang.org/grpc/encoding"

	"conclave.test/judges/members"
)

const outcomeFile = "outcome.json"

// A scenario describes one history.
type scenario struct {
	Name    string
	Server  string
	Dir     string
	Members int
	Fault   string
	Traffic string // a key of generators

	Defect  defect // empty unless one is planted
	FoundBy string // the text of the problem that the defect must cause
}

// A trial is a running scenario.
type trial struct {
	scenario
	*findings
	cluster    *members.Cluster
	clients    *client.ClientSet
	watched    *watermark
	localReads localReads
}

// run must be called only once in a process, because it changes global settings.
func (s scenario) run() outcome {
	t := &trial{scenario: s, findings: &findings{counts: map[string]int{}}, watched: &watermark{}}
	t.watched.raise(1)
	encoding.RegisterCodec(&codec{defect: s.Defect, findings: t.findings, watched: t.watched})
	// The judge shares the CPU with the members, so it collects less garbage and waits longer than etcd's defaults.
	debug.SetGCPercent(400)
	traffic.RequestTimeout, traffic.WatchTimeout = time.Second, time.Second

	t.cluster = must(members.Start(members.Config{
		Server:  s.Server,
		Dir:     s.Dir,
		Size:    s.Members,
		Flags:   s.flags(),
		Logf:    log.Printf,
		Crashed: func(err error) { t.report("crash", err) },
	}))
	t.clients = client.NewSet(identity.NewIDProvider(), time.Now())
	log.Println("time zero of the history")

	t.report("the scenario did not finish", try(t.record))
	t.report("shutdown", t.cluster.Close())
	t.count("snapshots installed", t.installedSnapshots())

	// Even an unfinished history may show the cause.
	recorded := history(t.clients.Reports())
	t.report("the validation did not finish", try(func() { t.validate(recorded) }))

	result := t.outcome()
	if len(result.Problems) > 0 {
		s.save("history.json", recorded)
	}
	return result
}

// flags chooses the members' settings. Half of the runs keep the defaults, under which a restart replays the whole log.
func (s scenario) flags() []string {
	flags := []string{"--watch-progress-notify-interval=200ms"}
	if strings.HasPrefix(s.Fault, "snapshot") || rand.N(2) == 0 {
		flags = append(flags, "--snapshot-count=50", "--snapshot-catchup-entries=20", "--compaction-batch-limit=10")
		// etcd, which can be judged for comparison, lacks these two flags.
		if help, _ := exec.Command(s.Server, "--help=all").CombinedOutput(); bytes.Contains(help, []byte("--log-segment-bytes")) {
			flags = append(flags, "--log-segment-bytes=65536", "--watch-outbox-bytes=65536")
		}
	}
	log.Println("flags", flags)
	return flags
}

func (s scenario) save(name string, value any) {
	check(os.WriteFile(filepath.Join(s.Dir, name), must(json.Marshal(value)), 0o644))
}

// record injects the fault under traffic, and waits until each member's watcher has seen the last write.
func (t *trial) record() {
	endpoints := t.cluster.Endpoints()
	check(traffic.CheckEmptyDatabaseAtStart(context.Background(), zap.NewNop(), endpoints, t.clients))
	lastRevision, collected := make(chan int64, 1), make(chan error, 1)
	go func() {
		collected <- client.CollectClusterWatchEvents(context.Background(), client.CollectClusterWatchEventsParam{
			Lg: zap.NewNop(), Endpoints: endpoints, MaxRevisionChan: lastRevision, ClientSet: t.clients,
		})
	}()

	t.underTraffic(func() {
		t.awaitRevisions(80)
		t.inject(t.Fault)
		t.awaitRevisions(100)
	})

	revision := t.writeLastKey()
	lastRevision <- revision
	check(t.cluster.AwaitReady())
	t.report("hashes", t.compareHashes(revision))
	select {
	case err := <-collected:
		check(err)
	case <-time.After(members.MaxWait):
		check(errors.New("a member's watcher did not reach the last revision"))
	}
}

// writeLastKey ends the history with an acknowledged write, and returns its revision.
func (t *trial) writeLastKey() (revision int64) {
	writer := must(t.clients.NewClient(t.cluster.Endpoints()))
	check(members.Await("the last write", func(ctx context.Context) error {
		response, err := writer.Put(ctx, "last", fmt.Sprint(t.clients.IdentityProvider().NewRequestID()))
		if err == nil {
			revision = response.Header.Revision
		}
		return err
	}))
	return revision
}

// compareHashes checks that the members store the same keys and history.
func (t *trial) compareHashes(revision int64) error {
	var hashes map[uint32]string
	check(members.Await("the members to apply the same compaction", func(ctx context.Context) error {
		hashes = map[uint32]string{}
		compacted := map[int64]string{}
		for _, m := range t.cluster.Members {
			response, err := m.Client.HashKV(ctx, m.Endpoint, revision)
			if err != nil {
				return err
			}
			hashes[response.Hash], compacted[response.CompactRevision] = m.Name, m.Name
		}
		if len(compacted) > 1 {
			return fmt.Errorf("compacted revisions differ: %v", compacted)
		}
		return nil
	}))

	if len(hashes) > 1 {
		return fmt.Errorf("members differ at revision %d: %v", revision, hashes)
	}
	return nil
}
