package members

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"sync/atomic"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// A Member is one server. It keeps its addresses and files across restarts.
type Member struct {
	Name         string
	Endpoint     string // the address for clients
	PeerURL      string // the proxy through which the other members reach this one
	DataDir      string
	LogFile      string
	InitialState string           // the value of --initial-cluster-state
	Client       *clientv3.Client // connects to this member only

	config      *Config
	flags       []string
	peerAddress string // behind the proxy
	process     atomic.Pointer[process]
}

// A process is one run of a member.
type process struct {
	*os.Process
	mayExit atomic.Bool
	exited  chan struct{}
}

// Start starts the member's process, and does not wait for it to serve.
func (m *Member) Start() error {
	m.config.Logf("start %s", m.Name)
	output, err := os.OpenFile(m.LogFile, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
	if err != nil {
		return err
	}
	defer output.Close()

	command := exec.Command(m.config.Server, m.flags...)
	command.Args = append(command.Args, "--initial-cluster-state="+m.InitialState)
	command.Stdout, command.Stderr = output, output
	// No member outlives its judge, even if that panics.
	command.SysProcAttr = &syscall.SysProcAttr{Setsid: true, Pdeathsig: syscall.SIGKILL}
	if err := command.Start(); err != nil {
		return err
	}

	started := &process{Process: command.Process, exited: make(chan struct{})}
	m.process.Store(started)
	go func() {
		defer close(started.exited)
		if err := command.Wait(); !started.mayExit.Load() {
			m.config.Crashed(fmt.Errorf("%s exited by itself (%v); see %s", m.Name, err, m.LogFile))
		}
	}()
	return nil
}

// AllowExit says that the member may now exit by itself, as it does after its removal.
func (m *Member) AllowExit() { m.process.Load().mayExit.Store(true) }

// Signal sends a signal to the member. It has no effect on one that has exited.
func (m *Member) Signal(signal syscall.Signal) {
	m.config.Logf("signal %s: %v", m.Name, signal)
	m.process.Load().Signal(signal)
}

// Stop sends a signal to all the given members, and then waits for them to exit.
func Stop(signal syscall.Signal, members ...*Member) error {
	var stopping []*Member
	for _, m := range members {
		if m.process.Load() != nil {
			m.AllowExit()
			m.Signal(signal)
			stopping = append(stopping, m)
		}
	}

	for _, m := range stopping {
		select {
		case <-m.process.Load().exited:
		case <-time.After(MaxWait):
			return fmt.Errorf("%s did not exit after the signal %q", m.Name, signal)
		}
	}
	return nil
}

// Status waits for the member to report its status.
func (m *Member) Status() (status *clientv3.StatusResponse, err error) {
	err = Await("the status of "+m.Name, func(ctx context.Context) (err error) {
		status, err = m.Client.Status(ctx, m.Endpoint)
		return err
	})
	return status, err
}
