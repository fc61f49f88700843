package conclave

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	pb "github.com/conclave-dev/conclave/clients/go/conclavev1"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
)

type fields = map[string]any

// election has candidates that run Lead, and an administrator that calls the console's API.
type election struct {
	*testing.T
	ctx      context.Context
	endpoint string
	client   *clientv3.Client
}

func newElection(t *testing.T, options ...grpc.DialOption) election {
	endpoint := strings.Split(os.Getenv("CONCLAVE_ENDPOINTS"), ",")[1]
	return election{t, withinAMinute(t), endpoint, connectTo(t, endpoint, options...)}
}

// join starts a candidate, and returns the result of its Lead once its key is in the queue.
func (e election) join(ctx context.Context, value string, work func(context.Context, *Lock) error) <-chan error {
	result := make(chan error, 1)
	var candidate sync.WaitGroup
	candidate.Go(func() { result <- Lead(ctx, e.client, e.Name(), value, Options{TTL: time.Minute}, work) })
	e.Cleanup(candidate.Wait)
	eventually(e.T, func(ctx context.Context) (any, error) {
		if values, _, err := e.queue(ctx); !slices.Contains(values, value) {
			return nil, errors.Join(fmt.Errorf("the queue is %v", values), err)
		}
		return nil, nil
	})
	return result
}

func (e election) queue(ctx context.Context) (values []string, tokens []int64, err error) {
	byAge := clientv3.WithSort(clientv3.SortByCreateRevision, clientv3.SortAscend)
	response, err := e.client.Get(ctx, e.Name()+"/", clientv3.WithPrefix(), byAge)
	if err != nil {
		return nil, nil, err
	}
	for _, kv := range response.Kvs {
		values, tokens = append(values, string(kv.Value)), append(tokens, kv.CreateRevision)
	}
	return values, tokens, nil
}

// awaitQueue returns the tokens of the candidates, once those are in this order.
func (e election) awaitQueue(expected ...string) []int64 {
	e.Helper()
	return eventually(e.T, func(ctx context.Context) ([]int64, error) {
		values, tokens, err := e.queue(ctx)
		if !slices.Equal(values, expected) {
			return nil, errors.Join(fmt.Errorf("the queue is %v, not %v", values, expected), err)
		}
		return tokens, nil
	})
}

// awaitResponse repeats a call about the election until its JSON contains the expected text.
func (e election) awaitResponse(method string, request fields, expected string) {
	e.Helper()
	request["name"] = []byte(e.Name())
	token := eventually(e.T, func(ctx context.Context) (*clientv3.AuthenticateResponse, error) {
		return e.client.Authenticate(ctx, "root", "secret")
	}).Token
	eventually(e.T, func(ctx context.Context) (any, error) {
		call := must(http.NewRequestWithContext(ctx, "POST", e.endpoint+"/ui/api/"+method, bytes.NewReader(must(json.Marshal(request)))))
		call.Header = http.Header{"X-Conclave-Console": {"1"}, "Authorization": {token}}
		response, err := http.DefaultClient.Do(call)
		if err != nil {
			return nil, err
		}
		defer response.Body.Close()
		var body bytes.Buffer
		if _, err := body.ReadFrom(response.Body); !strings.Contains(body.String(), expected) {
			return nil, errors.Join(fmt.Errorf("%s is not in %s", expected, &body), err)
		}
		return nil, nil
	})
}

func (e election) handOver(holder, successor int64, outcome string) {
	e.Helper()
	e.awaitResponse("HandOver", fields{"holder_token": holder, "successor_token": successor}, `"`+outcome+`"`)
}

func receive[T any](e election, values <-chan T) (value T) {
	e.Helper()
	select {
	case value = <-values:
	case <-e.ctx.Done():
		e.Fatal("nothing was received")
	}
	return value
}

func untilCancelled(ctx context.Context, _ *Lock) error {
	<-ctx.Done()
	return ctx.Err()
}

func TestAHandoverWaitsForTheWorkAndEveryCandidateRejoins(t *testing.T) {
	t.Parallel()
	e := newElection(t)
	causes, mayEnd, saved := make(chan error, 2), make(chan struct{}), make(chan error, 2)
	began := make(chan struct{}, 1)
	first := e.join(e.ctx, "first", func(ctx context.Context, lock *Lock) error {
		notify(began)
		<-ctx.Done()
		causes <- context.Cause(ctx)
		select {
		case <-mayEnd:
		case <-e.ctx.Done():
		}
		saved <- lock.Write(e.ctx, clientv3.OpPut(t.Name()+"-checkpoint", "7"))
		return ctx.Err()
	})
	receive(e, began)
	var hasSkippedLed atomic.Bool
	e.join(e.ctx, "skipped", func(ctx context.Context, lock *Lock) error {
		hasSkippedLed.Store(true)
		return untilCancelled(ctx, lock)
	})
	e.join(e.ctx, "chosen", untilCancelled)

	tokens := e.awaitQueue("first", "skipped", "chosen")
	e.handOver(tokens[0], tokens[2], "ASKED_HOLDER")
	if cause := receive(e, causes); cause != ErrHandover {
		t.Fatal(cause)
	}
	e.awaitQueue("first", "chosen", "skipped")
	e.handOver(tokens[0], tokens[2], "ASKED_HOLDER")

	close(mayEnd)
	must(0, receive(e, saved))
	e.handOver(tokens[0], tokens[2], "DONE")
	e.awaitQueue("chosen", "skipped", "first")
	e.awaitResponse("Timeline", fields{}, "HANDED_OVER")
	if len(first) > 0 || hasSkippedLed.Load() {
		t.Fatal("Lead has returned, or the skipped waiter has led")
	}
}

func TestAStopDuringAHandoverEndsLead(t *testing.T) {
	stopped, unsaved := errors.New("stopped"), errors.New("the checkpoint was not saved")
	for name, results := range map[string][2]error{"Cause": {ErrHandover, stopped}, "Own": {unsaved, unsaved}, "None": {}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			e := newElection(t)
			ctx, stop := context.WithCancelCause(e.ctx)
			defer stop(nil)
			began := make(chan struct{})
			result := e.join(ctx, "first", func(ctx context.Context, _ *Lock) error {
				close(began)
				<-ctx.Done()
				stop(stopped)
				return results[0]
			})
			receive(e, began)
			e.join(e.ctx, "second", untilCancelled)

			tokens := e.awaitQueue("first", "second")
			e.handOver(tokens[0], tokens[1], "DONE")
			if err := receive(e, result); err != results[1] {
				t.Fatal(err)
			}
			e.awaitQueue("second")
		})
	}
}

func TestAGrantedWaiterIgnoresARequestForAWaiter(t *testing.T) {
	t.Parallel()
	e := newElection(t)
	finished := errors.New("finished")
	var isIgnored bool
	err := Lead(e.ctx, e.client, t.Name(), "", Options{TTL: time.Minute}, func(_ context.Context, lock *Lock) error {
		if isIgnored {
			return finished
		}
		table := lock.session.table
		ask := func(id uint64, state pb.LockEvent_State) bool {
			table.mu.Lock()
			current := table.stream
			table.mu.Unlock()
			table.handle(current, &pb.LockSessionResponse{Leave: &pb.LeaveRequest{Id: id, State: state}})
			return table.handover.Err() != nil
		}
		id := lock.entry.request.Id
		isIgnored = !ask(id, pb.LockEvent_WAITING) && !ask(id+1, pb.LockEvent_HELD)
		if !isIgnored || !ask(id, pb.LockEvent_HELD) {
			t.Fatal("only the request for this holder must be followed")
		}
		return nil
	})
	if err != finished {
		t.Fatal(err)
	}
}

// lateRequest makes the first grant of all streams that share isDone follow a wait and a request to leave.
type lateRequest struct {
	grpc.ClientStream
	isDone  *atomic.Bool
	pending []*pb.LockSessionResponse
}

func (s *lateRequest) RecvMsg(message any) error {
	response, _ := message.(*pb.LockSessionResponse)
	if len(s.pending) > 0 {
		proto.Merge(response, s.pending[0])
		s.pending = s.pending[1:]
		return nil
	}
	err := s.ClientStream.RecvMsg(message)
	for _, event := range response.GetEvents() {
		if event.State == pb.LockEvent_HELD && !s.isDone.Swap(true) {
			leave := &pb.LeaveRequest{Id: event.Id, State: pb.LockEvent_WAITING}
			s.pending = []*pb.LockSessionResponse{{Leave: leave}, {Events: []*pb.LockEvent{proto.CloneOf(event)}}}
			event.State = pb.LockEvent_WAITING
		}
	}
	return err
}

func TestAWaiterThatWasAskedToLeaveStartsNoWork(t *testing.T) {
	t.Parallel()
	var isDone atomic.Bool
	intercept := func(ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer, options ...grpc.CallOption) (grpc.ClientStream, error) {
		opened, err := open(ctx, desc, conn, method, options...)
		return &lateRequest{ClientStream: opened, isDone: &isDone}, err
	}
	e := newElection(t, grpc.WithChainStreamInterceptor(intercept))

	terms := 0
	must(0, Lead(e.ctx, e.client, t.Name(), "", Options{TTL: time.Minute}, func(context.Context, *Lock) error {
		terms++
		return nil
	}))
	if terms != 1 || !isDone.Load() {
		t.Fatal("the work ran", terms, "times; the request was sent:", isDone.Load())
	}
}

func TestACampaignOutsideLeadCannotBeHandedOver(t *testing.T) {
	t.Parallel()
	e := newElection(t)
	session := must(NewSession(e.ctx, e.client, Options{TTL: time.Minute}))
	defer session.Close()
	must(session.Campaign(e.ctx, t.Name(), "holder"))
	e.join(e.ctx, "waiter", untilCancelled)
	e.awaitResponse("HandOver", fields{}, "leader loop")
}
