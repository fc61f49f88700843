package conclave

import (
	"context"
	"errors"
	"runtime"
	"testing"
	"time"

	pb "github.com/conclave-dev/conclave/clients/go/conclavev1"
	"google.golang.org/protobuf/proto"
)

func TestAMemberAnswersThePaddedHeartbeatOfABusyProcess(t *testing.T) {
	client, _ := connect(t)
	heartbeat := &pb.LockSessionRequest{Request: &pb.LockSessionRequest_Beat{Beat: &pb.Beat{Number: 7}}}
	working, stop := context.WithCancel(t.Context())
	for range runtime.GOMAXPROCS(0) + 2*busyGoroutines {
		go func() {
			for working.Err() == nil {
				runtime.Gosched()
			}
		}()
	}
	eventually(t, func(context.Context) (any, error) {
		if padIfBusy(heartbeat); proto.Size(heartbeat) < immediateWriteBytes {
			return nil, errors.New("the heartbeat has no padding")
		}
		return nil, nil
	})
	stop()

	call := must(pb.NewLockSessionClient(routerOf(client)).Run(withinAMinute(t)))
	open := &pb.Open{Stream: 1, TtlMs: time.Minute.Milliseconds(), GraceMs: time.Second.Milliseconds()}
	must(0, call.Send(&pb.LockSessionRequest{Request: &pb.LockSessionRequest_Start{Start: &pb.StartSession{Open: open}}}))
	must(call.Recv())
	must(0, call.Send(heartbeat))
	if response := must(call.Recv()); response.Status.GetBeat() != 7 {
		t.Fatal(response)
	}
}
