package members

import (
	"encoding/binary"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"time"
)

// A Partition holds back the bytes of some peer connections until it ends. Clients still reach every member.
type Partition struct {
	// Cuts selects connections by the member that dialled and the member that accepted.
	Cuts func(from, to *Member) bool
	// Loses closes those connections at the end. Otherwise their bytes arrive late.
	Loses bool
}

// Cut starts a partition, and ends the previous one.
func (c *Cluster) Cut(description string, partition Partition) {
	c.config.Logf("cut %s; loses bytes: %t", description, partition.Loses)
	c.partition.Store(&partition)
}

// Heal ends the partition, if there is one.
func (c *Cluster) Heal() {
	if c.partition.Swap(nil) != nil {
		c.config.Logf("heal")
	}
}

// accept runs a member's proxy until its listener is closed.
func (c *Cluster) accept(proxy net.Listener, to *Member) {
	for {
		connection, err := proxy.Accept()
		if err != nil {
			return
		}
		go c.forward(connection, to)
	}
}

func (c *Cluster) forward(incoming net.Conn, to *Member) {
	defer incoming.Close()
	outgoing, err := net.Dial("tcp", to.peerAddress)
	if err != nil {
		return
	}
	defer outgoing.Close()

	from := sync.OnceValue(func() *Member { return c.dialler(incoming) })
	relay := func(destination, source net.Conn) {
		defer destination.Close()
		buffer := make([]byte, 64<<10)
		for {
			n, readErr := source.Read(buffer)
			if !c.survivesPartitions(from, to) {
				return
			}
			if _, writeErr := destination.Write(buffer[:n]); readErr != nil || writeErr != nil {
				return
			}
		}
	}
	go relay(incoming, outgoing)
	relay(outgoing, incoming)
}

// survivesPartitions waits while a partition cuts a connection, and returns whether the connection may continue.
func (c *Cluster) survivesPartitions(from func() *Member, to *Member) bool {
	for {
		partition := c.partition.Load()
		switch {
		case partition == nil:
			return true
		case from() == nil:
			return false
		case !partition.Cuts(from(), to):
			return true
		}

		for c.partition.Load() == partition {
			time.Sleep(100 * time.Millisecond)
		}
		if partition.Loses {
			return false
		}
	}
}

// dialler returns the member that owns the other end of a connection, or nil if that end is closed.
// It asks the kernel, so that the proxy need not know the peer protocol.
func (c *Cluster) dialler(connection net.Conn) *Member {
	socket := socketBetween(connection.RemoteAddr(), connection.LocalAddr())
	for _, m := range c.Members {
		process := m.process.Load()
		if process == nil || socket == "" {
			continue
		}
		descriptors, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", process.Pid))
		for _, descriptor := range descriptors {
			if target, _ := os.Readlink(descriptor); target == socket {
				return m
			}
		}
	}
	return nil
}

// socketBetween returns the name that /proc gives to an established TCP socket, or "" if there is none.
func socketBetween(local, remote net.Addr) string {
	const established, inodeColumn = "01", 9
	format := func(address net.Addr) string {
		tcp := address.(*net.TCPAddr)
		return fmt.Sprintf("%08X:%04X", binary.NativeEndian.Uint32(tcp.IP.To4()), tcp.Port)
	}
	wanted := format(local) + " " + format(remote) + " " + established

	table, _ := os.ReadFile("/proc/self/net/tcp")
	for line := range strings.Lines(string(table)) {
		if strings.Contains(line, wanted) {
			return "socket:[" + strings.Fields(line)[inodeColumn] + "]"
		}
	}
	return ""
}
