package conclave

import (
	"context"
	"io"
	"sync"
	"sync/atomic"

	pb "github.com/conclave-dev/conclave/clients/go/conclavev1"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

const maxResponseBytes = 512 << 20

// stream is one stream of a session. The cause of its context says why it ended.
type stream struct {
	ctx      context.Context
	close    context.CancelCauseFunc
	table    *lockTable
	requests *requestQueue
	statuses chan *pb.HoldResponse
	// askedAt is the instant before the latest request for a status was sent. Only one is unanswered at a time.
	askedAt atomic.Int64
	// heartbeats is set before the stream runs.
	heartbeats *participant
}

func newStream(session context.Context, table *lockTable) *stream {
	ctx, cancel := context.WithCancelCause(session)
	return &stream{ctx: ctx, close: cancel, table: table, requests: newRequestQueue(), statuses: make(chan *pb.HoldResponse)}
}

// run calls LockSession/Run until it fails.
func (s *stream) run(conn grpc.ClientConnInterface) error {
	call, err := pb.NewLockSessionClient(conn).Run(s.ctx, grpc.MaxCallRecvMsgSize(maxResponseBytes))
	if err != nil {
		return err
	}
	go func() {
		for request, ok := s.requests.pop(s.ctx); ok; request, ok = s.requests.pop(s.ctx) {
			// If Send fails, Recv returns the cause.
			_ = call.Send(request)
		}
	}()
	return s.receive(call)
}

// receive passes responses to the table, and then statuses to the goroutine that sends heartbeats.
func (s *stream) receive(call pb.LockSession_RunClient) error {
	for {
		response, err := call.Recv()
		if err == io.EOF {
			return status.Error(codes.Unavailable, "conclave: the member ended the stream")
		}
		if err != nil {
			return err
		}

		s.table.handle(s, response)
		if response.Status.GetEnded() {
			return ErrLost
		}
		if response.Status != nil {
			s.heartbeats.distribute(instant(s.askedAt.Load()), response.OthersSafeMs)
			select {
			case s.statuses <- response.Status:
			case <-s.ctx.Done():
			}
		}
	}
}

// requestQueue has one reader, and never blocks a writer. If the reader stalls, a timeout ends its stream.
type requestQueue struct {
	mu    sync.Mutex
	items []*pb.LockSessionRequest
	ready chan struct{}
}

func newRequestQueue() *requestQueue { return &requestQueue{ready: make(chan struct{}, 1)} }

func (q *requestQueue) push(item *pb.LockSessionRequest) {
	q.mu.Lock()
	q.items = append(q.items, item)
	q.mu.Unlock()
	notify(q.ready)
}

// pop returns false once ctx has ended.
func (q *requestQueue) pop(ctx context.Context) (item *pb.LockSessionRequest, ok bool) {
	for ctx.Err() == nil {
		q.mu.Lock()
		if len(q.items) > 0 {
			item = q.items[0]
			clear(q.items[:1])
			q.items = q.items[1:]
			q.mu.Unlock()
			return item, true
		}
		q.mu.Unlock()
		select {
		case <-q.ready:
		case <-ctx.Done():
		}
	}
	return nil, false
}

// notify signals on a channel of capacity 1 without blocking.
func notify(signal chan<- struct{}) {
	select {
	case signal <- struct{}{}:
	default:
	}
}
