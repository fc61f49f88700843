package conclave

import (
	"context"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/stats"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

const (
	// The main connection carries this many bytes of requests at a time, and pages of this size.
	smallRequestBytes = 32 << 10
	smallPageBytes    = windowBytes
	// Buffers hide the progress of an upload, so it gets the time that it needs at 0.8 Mbit/s.
	uploadTimePerByte = 10 * time.Microsecond
	maxTransferTime   = 15 * time.Minute
)

// transfers keeps large messages off a main connection, where heartbeats and probes would wait behind them.
// They use a bulk connection to the same address, which has large windows and is open only while it is needed.
type transfers struct {
	// smallBytes counts the unanswered requests on the main connection.
	smallBytes atomic.Int64

	mu   sync.Mutex
	bulk *bulkConnection
}

type bulkConnection struct {
	*connection
	// requestBytes counts the unanswered requests, and downloads the responses that have begun to arrive.
	requestBytes atomic.Int64
	downloads    atomic.Int64
}

// unaryCall is an idempotent call, of which several attempts may run at once.
type unaryCall struct {
	method       string
	request      proto.Message
	responseType protoreflect.MessageType
	requestBytes int64
	options      []grpc.CallOption
}

func (u unaryCall) sendOn(ctx context.Context, conn *connection) (proto.Message, error) {
	response := u.responseType.New().Interface()
	return response, conn.Invoke(ctx, u.method, u.request, response, u.options...)
}

// send makes a call on the connection that suits its size.
func (c *connection) send(ctx context.Context, call unaryCall) (proto.Message, error) {
	if response, fits, err := c.sendIfSmall(ctx, call); fits {
		return response, err
	}

	response, err := c.sendLarge(ctx, call)
	c.observe(ctx, "", err)
	return response, err
}

func (c *connection) sendIfSmall(ctx context.Context, call unaryCall) (response proto.Message, fits bool, err error) {
	read, _ := call.request.(*etcdserverpb.RangeRequest)
	isPage := read.GetLimit() > 1
	defer c.transfers.smallBytes.Add(-call.requestBytes)
	if c.transfers.smallBytes.Add(call.requestBytes) > smallRequestBytes || isPage && c.transfers.isBulkOpen() {
		return nil, false, nil
	}
	if isPage {
		// gRPC refuses a larger response as soon as it has read the length.
		call.options = append(slices.Clip(call.options), grpc.MaxCallRecvMsgSize(smallPageBytes))
	}

	ctx, cancel := context.WithTimeoutCause(ctx, maxAttemptTimeout, errSilent)
	defer cancel()
	response, err = firstResponse(ctx, c, callCopyDelay, func(ctx context.Context) (proto.Message, error) { return call.sendOn(ctx, c) })
	isTooLarge := isPage && code(err) == codes.ResourceExhausted && strings.Contains(err.Error(), "larger than max")
	return response, !isTooLarge, err
}

// sendLarge sends a copy of a stalled call on a new bulk connection, since a balancer may have led the old one to a silent member.
func (c *connection) sendLarge(ctx context.Context, call unaryCall) (proto.Message, error) {
	return race(ctx, func(ctx context.Context, copies int, sendCopy func()) (proto.Message, error) {
		bulk, err := c.retainBulk()
		if err != nil {
			return nil, err
		}
		defer bulk.release()
		bulk.requestBytes.Add(call.requestBytes)
		defer bulk.requestBytes.Add(-call.requestBytes)

		go func() {
			if bulk.awaitStall(ctx, copies) {
				bulk.leave()
				sendCopy()
			}
		}()
		return call.sendOn(ctx, bulk.connection)
	})
}

func (t *transfers) isBulkOpen() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.bulk != nil && t.bulk.isOpen()
}

// retainBulk does not wait for the network. The caller must release the result.
func (c *connection) retainBulk() (*bulkConnection, error) {
	c.transfers.mu.Lock()
	defer c.transfers.mu.Unlock()
	if bulk := c.transfers.bulk; bulk != nil && bulk.inUse.Err() == nil && bulk.retain() {
		return bulk, nil
	}

	bulk := &bulkConnection{}
	dialed, err := c.target.dialBulk(downloadCounter{&bulk.downloads})
	if err != nil {
		return nil, err
	}
	bulk.connection = newConnection(c.target, dialed, c.login, newBalancerDetector())
	bulk.retain()
	stop := context.AfterFunc(c.inUse, bulk.leave)
	context.AfterFunc(bulk.inUse, func() { stop() })
	c.transfers.bulk = bulk
	return bulk, nil
}

func (b *bulkConnection) isOpen() bool {
	return b.dialed.ActiveConnection().GetState() == connectivity.Ready
}

// awaitStall returns true when a slow link no longer explains a call's delay, or false if ctx ends first.
// Each copy gets twice the time, so the first attempt finishes even on a link that the attempts share.
func (b *bulkConnection) awaitStall(ctx context.Context, copies int) bool {
	began := time.Now()
	var uploadTime time.Duration
	for pause(ctx, attemptTimeout<<copies) {
		uploadTime = max(uploadTime, time.Duration(b.requestBytes.Load())*uploadTimePerByte)
		allowed := uploadTime
		if b.downloads.Load() > 0 {
			allowed += maxAttemptTimeout
		}
		if !b.isOpen() || time.Since(began)>>copies > allowed {
			return true
		}
	}
	return false
}

// downloadCounter is a stats.Handler that counts the running calls whose response headers have arrived.
type downloadCounter struct{ count *atomic.Int64 }

func (d downloadCounter) HandleRPC(call context.Context, event stats.RPCStats) {
	if _, isHeader := event.(*stats.InHeader); isHeader {
		d.count.Add(1)
		context.AfterFunc(call, func() { d.count.Add(-1) })
	}
}

func (downloadCounter) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context   { return ctx }
func (downloadCounter) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context { return ctx }
func (downloadCounter) HandleConn(context.Context, stats.ConnStats)                       {}
