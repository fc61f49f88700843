package kubernetes

import (
	"flag"
	"fmt"
	"os"
	"os/exec"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
)

var plantedDefect = flag.String("defect", "", "For internal use: the name of the defect to plant")

// A defect alters requests on their way to the member, which then responds as a faulty one would.
type defect struct {
	alter   func(request proto.Message)
	foundBy string // the title of a storage test
	symptom string // in that test's output
}

var defects = map[string]defect{
	"comparison-ignored": {
		alter: func(request proto.Message) {
			if transaction, ok := request.(*pb.TxnRequest); ok {
				transaction.Compare = nil
			}
		},
		foundBy: "RunTestCreateWithKeyExist",
		symptom: "expecting key exists error",
	},
	"past-read-as-present": {
		alter: func(request proto.Message) {
			if read, ok := request.(*pb.RangeRequest); ok {
				read.Revision = 0
			}
		},
		foundBy: "RunTestListResourceVersionMatch",
		symptom: "incorrect lists",
	},
	"event-repeated": {
		alter: func(request proto.Message) {
			if watch, ok := request.(*pb.WatchRequest); ok && watch.GetCreateRequest().GetStartRevision() > 1 {
				watch.GetCreateRequest().StartRevision--
			}
		},
		foundBy: "RunTestWatchFromNonZero",
		symptom: "incorrect event",
	},
	"progress-request-ignored": {
		alter: func(request proto.Message) {
			if watch, ok := request.(*pb.WatchRequest); ok && watch.GetProgressRequest() != nil {
				watch.RequestUnion = nil
			}
		},
		foundBy: "RunTestConsistentList,cached",
		symptom: "Too large resource version",
	},
}

// Each test runs in a process of its own, because a failed subtest would fail this test too.
func TestPlantedDefectsAreFound(t *testing.T) {
	program, err := os.Executable()
	require.NoError(t, err)

	for name, defect := range defects {
		t.Run(name, func(t *testing.T) {
			output, err := exec.CommandContext(t.Context(), program, "-test.run=^TestStorage$/^"+defect.foundBy+"$", "-test.timeout=5m",
				"-server="+*server, fmt.Sprint("-members=", *clusterSize), "-defect="+name).CombinedOutput()

			require.Error(t, err, "%s passed despite the defect", defect.foundBy)
			require.Contains(t, string(output), "--- FAIL: TestStorage/"+defect.foundBy+" ")
			require.Contains(t, string(output), defect.symptom)
		})
	}
}

// withPlantedDefect makes a client encode its requests with the defect that -defect names, if any.
func withPlantedDefect(t *testing.T) grpc.DialOption {
	if *plantedDefect == "" {
		return grpc.EmptyDialOption{}
	}
	require.Contains(t, defects, *plantedDefect)
	return grpc.WithDefaultCallOptions(grpc.ForceCodec(defects[*plantedDefect]))
}

func (d defect) Name() string { return "proto" }

func (d defect) Marshal(value any) ([]byte, error) {
	request := proto.Clone(value.(proto.Message))
	d.alter(request)
	return proto.Marshal(request)
}

func (d defect) Unmarshal(data []byte, value any) error {
	return proto.Unmarshal(data, value.(proto.Message))
}
