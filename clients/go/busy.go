package conclave

import (
	"runtime/metrics"

	pb "github.com/conclave-dev/conclave/clients/go/conclavev1"
	"google.golang.org/protobuf/encoding/protowire"
)

const (
	// gRPC's writer lets all waiting goroutines run before it sends fewer bytes than this.
	immediateWriteBytes = 1000
	// A process is busy if this many goroutines wait for a CPU.
	busyGoroutines = 4
)

// padIfBusy makes gRPC send a heartbeat at once, which saves one of its two turns in the scheduler's queue.
// Members ignore the unknown field.
func padIfBusy(heartbeat *pb.LockSessionRequest) {
	waiting := []metrics.Sample{{Name: "/sched/goroutines/runnable:goroutines"}}
	metrics.Read(waiting)
	if waiting[0].Value.Kind() == metrics.KindUint64 && waiting[0].Value.Uint64() >= busyGoroutines {
		tag := protowire.AppendTag(nil, protowire.MaxValidNumber, protowire.BytesType)
		heartbeat.ProtoReflect().SetUnknown(protowire.AppendBytes(tag, make([]byte, immediateWriteBytes)))
	}
}
