// Package members runs a cluster of real servers for the judges, and kills, pauses and partitions them.
//
// It uses only etcd's flags and API, so the same code can run etcd for comparison.
package members

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"net/netip"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
)

// MaxWait bounds every wait for a member.
const MaxWait = 45 * time.Second

// firstPort is below the ephemeral range, so that no outgoing connection takes a port while its member restarts.
const firstPort = 19370

// Config describes a cluster.
type Config struct {
	Server string   // the path of the program
	Dir    string   // for each member's log, and its data under data/
	Size   int      // the number of members
	Flags  []string // further flags for every member

	// Logf records each start, signal and partition.
	Logf func(format string, args ...any)
	// Crashed reports a member that exited without being told to.
	Crashed func(error)
}

// A Cluster is a set of members whose peer connections pass through proxies.
type Cluster struct {
	Members []*Member

	config    Config
	proxies   []net.Listener
	partition atomic.Pointer[Partition]
}

// Start starts a new cluster, and waits until every member serves requests. The caller must close it.
func Start(config Config) (*Cluster, error) {
	// An address of its own keeps the cluster apart from other tests on this machine.
	host := netip.AddrFrom4([4]byte{127, 1 + rand.N[byte](254), rand.N[byte](255), 1 + rand.N[byte](254)})
	c := &Cluster{config: config}
	if err := c.start(host); err != nil {
		return nil, errors.Join(err, c.Close())
	}
	return c, nil
}

func (c *Cluster) start(host netip.Addr) error {
	var initial []string
	for i := range c.config.Size {
		m, err := c.add(fmt.Sprint("m", i), host, firstPort+3*i)
		if err != nil {
			return err
		}
		initial = append(initial, m.Name+"="+m.PeerURL)
	}

	for i, m := range c.Members {
		m.flags = append(m.flags, "--initial-cluster="+strings.Join(initial, ","), "--initial-cluster-token="+host.String())
		go c.accept(c.proxies[i], m)
		if err := m.Start(); err != nil {
			return err
		}
	}
	return c.AwaitReady()
}

// add prepares a member that uses three ports, starting at the given one.
func (c *Cluster) add(name string, host netip.Addr, port int) (*Member, error) {
	address := func(offset int) string { return netip.AddrPortFrom(host, uint16(port+offset)).String() }
	m := &Member{
		Name:         name,
		Endpoint:     address(0),
		PeerURL:      "http://" + address(1),
		DataDir:      filepath.Join(c.config.Dir, "data", name),
		LogFile:      filepath.Join(c.config.Dir, name+".log"),
		InitialState: "new",
		config:       &c.config,
		peerAddress:  address(2),
	}
	m.flags = append([]string{
		"--name=" + name,
		"--data-dir=" + m.DataDir,
		"--listen-client-urls=http://" + m.Endpoint,
		"--advertise-client-urls=http://" + m.Endpoint,
		"--listen-peer-urls=http://" + m.peerAddress,
		"--initial-advertise-peer-urls=" + m.PeerURL,
	}, c.config.Flags...)

	proxy, err := net.Listen("tcp", address(1))
	if err != nil {
		return nil, err
	}
	c.proxies = append(c.proxies, proxy)

	// gRPC's default backoff would notice a restart only seconds later.
	quickly := grpc.WithConnectParams(grpc.ConnectParams{
		Backoff:           backoff.Config{BaseDelay: 100 * time.Millisecond, Multiplier: 1, MaxDelay: 100 * time.Millisecond},
		MinConnectTimeout: 5 * time.Second,
	})
	m.Client, err = clientv3.New(clientv3.Config{
		Endpoints:   []string{m.Endpoint},
		Logger:      zap.NewNop(),
		DialOptions: []grpc.DialOption{quickly},
	})
	if err != nil {
		return nil, err
	}
	c.Members = append(c.Members, m)
	return m, nil
}

// Close kills the members, and leaves their files.
func (c *Cluster) Close() error {
	err := Stop(syscall.SIGKILL, c.Members...)
	c.Heal()
	for _, proxy := range c.proxies {
		proxy.Close()
	}
	for _, m := range c.Members {
		m.Client.Close()
	}
	return err
}

// Endpoints returns the client address of each member.
func (c *Cluster) Endpoints() (endpoints []string) {
	for _, m := range c.Members {
		endpoints = append(endpoints, m.Endpoint)
	}
	return endpoints
}

// AwaitReady waits until every member answers a linearizable read.
func (c *Cluster) AwaitReady() error {
	for _, m := range c.Members {
		err := Await(m.Name+" to serve requests", func(ctx context.Context) error {
			_, err := m.Client.Get(ctx, ReadinessKey)
			return err
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// ReadinessKey is the key that AwaitReady reads. Nothing writes it.
const ReadinessKey = "ready"

// Roles waits for a leader, and returns it with a random follower. A cluster of one member has no follower.
func (c *Cluster) Roles() (leader, follower *Member, err error) {
	err = Await("a leader", func(ctx context.Context) error {
		leader, follower = nil, nil
		for _, i := range rand.Perm(len(c.Members)) {
			m := c.Members[i]
			status, err := m.Client.Status(ctx, m.Endpoint)
			if err != nil {
				return err
			}
			if status.Leader == status.Header.MemberId && leader == nil {
				leader = m
			} else {
				follower = m
			}
		}
		if leader == nil {
			return errors.New("no member leads")
		}
		return nil
	})
	return leader, follower, err
}

// Await repeats an attempt until it succeeds, or until MaxWait has passed.
func Await(goal string, attempt func(context.Context) error) error {
	for start := time.Now(); ; time.Sleep(50 * time.Millisecond) {
		ctx, cancel := context.WithTimeout(context.Background(), 3*time.Second)
		err := attempt(ctx)
		cancel()

		if err == nil {
			return nil
		}
		if time.Since(start) > MaxWait {
			return fmt.Errorf("timed out waiting for %s: %w", goal, err)
		}
	}
}
