package kubernetes

import (
	"context"
	"flag"
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	kubeclient "go.etcd.io/etcd/client/v3/kubernetes"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/apiserver/pkg/apis/example"
	examplev1 "k8s.io/apiserver/pkg/apis/example/v1"
	"k8s.io/apiserver/pkg/storage"
	"k8s.io/apiserver/pkg/storage/cacher"
	"k8s.io/apiserver/pkg/storage/etcd3"
	"k8s.io/apiserver/pkg/storage/feature"
	storagetesting "k8s.io/apiserver/pkg/storage/testing"
	toolscache "k8s.io/client-go/tools/cache"
	"k8s.io/utils/clock"

	"conclave.test/judges/members"
)

var (
	server      = flag.String("server", "", "The program to judge")
	clusterSize = flag.Int("members", 3, "The number of members in each test's cluster")
)

// podPrefix is where Kubernetes' tests put their objects.
const podPrefix = "/pods/"

var pods = schema.GroupResource{Resource: "pods"}

func newPod() runtime.Object     { return &example.Pod{} }
func newPodList() runtime.Object { return &example.PodList{} }

// A fixture is Kubernetes' storage layer on a new cluster. Its methods are the hooks that the tests ask for.
type fixture struct {
	// Interface is the store under test: direct, or the watch cache in front of it.
	storage.Interface
	direct storage.Interface

	t           *testing.T
	ctx         context.Context
	client      *kubeclient.Client // the store's
	admin       *clientv3.Client   // for requests that the recorders must not count
	codec       *failingCodec
	transformer *swappableTransformer

	requests *storagetesting.KubernetesRecorder
	reads    *storagetesting.KVRecorder
	watches  *storagetesting.WatchRecorder
}

func newFixture(t *testing.T, test storageTest) *fixture {
	// Unlike t.Context, this one lasts until the end of the other cleanups. It also ends a test that waits for ever.
	ctx, cancel := context.WithTimeout(context.Background(), 3*time.Minute)
	t.Cleanup(cancel)

	// Some tests wait for a periodic progress notification. The watch cache must get its own by asking for them.
	progressInterval := time.Second
	if test.cached {
		progressInterval = time.Hour
	}
	member := startCluster(t, "--watch-progress-notify-interval="+progressInterval.String())

	f := &fixture{t: t, ctx: ctx, admin: member.Client, codec: newCodec(t), transformer: newTransformer()}
	f.connect(member.Endpoint)
	f.openStore(test.keyParser)
	if test.cached {
		f.addWatchCache()
	}
	return f
}

// startCluster returns the member for the store to use. That is a follower if there is one, because its paths are longer.
func startCluster(t *testing.T, flags ...string) *members.Member {
	require.NotEmpty(t, *server, "-server must name the program to judge")
	dir, err := os.MkdirTemp("", "conclave-judge-")
	require.NoError(t, err)
	t.Cleanup(func() {
		if t.Failed() && *plantedDefect == "" {
			t.Logf("the members' files are in %s", dir)
			return
		}
		require.NoError(t, os.RemoveAll(dir))
	})

	cluster, err := members.Start(members.Config{
		Server:  *server,
		Dir:     dir,
		Size:    *clusterSize,
		Flags:   flags,
		Logf:    func(string, ...any) {},
		Crashed: func(err error) { t.Error(err) },
	})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, cluster.Close()) })

	leader, follower, err := cluster.Roles()
	require.NoError(t, err)
	if follower == nil {
		return leader
	}
	return follower
}

func (f *fixture) connect(endpoint string) {
	client, err := kubeclient.New(clientv3.Config{
		Endpoints:   []string{endpoint},
		Logger:      zap.NewNop(),
		DialOptions: []grpc.DialOption{withPlantedDefect(f.t)},
	})
	require.NoError(f.t, err)
	f.t.Cleanup(func() { client.Close() })

	f.requests = storagetesting.NewKubernetesRecorder(client.Kubernetes)
	f.reads = storagetesting.NewKVRecorder(client.KV, f.requests)
	f.watches = storagetesting.NewWatchRecorder(client.Watcher)
	client.Kubernetes, client.KV, client.Watcher = f.requests, f.reads, f.watches
	f.client = client
}

func newCodec(t *testing.T) *failingCodec {
	scheme := runtime.NewScheme()
	metav1.AddToGroupVersion(scheme, metav1.SchemeGroupVersion)
	require.NoError(t, example.AddToScheme(scheme))
	require.NoError(t, examplev1.AddToScheme(scheme))
	return &failingCodec{Codec: serializer.NewCodecFactory(scheme).LegacyCodec(examplev1.SchemeGroupVersion)}
}

func (f *fixture) openStore(keyParser storage.ReverseKeyFunc) {
	if keyParser == nil {
		keyParser = storagetesting.PodReverseKeyFunc(podPrefix, true)
	}
	// With an interval of 0, it only follows the compactions that the tests request.
	compactor := etcd3.NewCompactor(f.admin, 0, clock.RealClock{}, nil)
	f.t.Cleanup(compactor.Stop)
	// The tests wait for objects to expire, which the default would delay by a minute.
	leases := etcd3.NewDefaultLeaseManagerConfig()
	leases.ReuseDurationSeconds = 1

	versioner := storage.APIObjectVersioner{}
	store, err := etcd3.New(f.client, compactor, f.codec, newPod, newPodList, keyParser, "", podPrefix, pods,
		f.transformer, leases, etcd3.NewDefaultDecoder(f.codec, versioner), versioner)
	require.NoError(f.t, err)
	f.t.Cleanup(store.Close)
	f.Interface, f.direct = store, store

	// The store would silently do without these two features of the server.
	await(f.t, "the store to accept the server's version", func() bool {
		return feature.DefaultFeatureSupportChecker.Supports(storage.RequestWatchProgress)
	})
	f.t.Cleanup(func() {
		require.True(f.t, feature.DefaultFeatureSupportChecker.Supports(storage.RangeStream), "the server refused RangeStream")
	})
}

// addWatchCache serves reads and watches from the API server's cache, which depends on the server's progress notifications.
func (f *fixture) addWatchCache() {
	cache, err := cacher.NewCacherFromConfig(cacher.Config{
		Storage:             f.direct,
		Versioner:           f.direct.Versioner(),
		GroupResource:       pods,
		ResourcePrefix:      podPrefix,
		KeyFunc:             keyOf,
		GetAttrsFunc:        attributesOf,
		Indexers:            &toolscache.Indexers{storage.FieldIndex("spec.nodeName"): nodeOf},
		NewFunc:             newPod,
		NewListFunc:         newPodList,
		Codec:               f.codec,
		Clock:               clock.RealClock{},
		EventsHistoryWindow: cacher.DefaultEventFreshDuration,
		CompactorPollPeriod: 10 * time.Millisecond,
	})
	require.NoError(f.t, err)
	f.t.Cleanup(cache.Stop)
	require.NoError(f.t, cache.Wait(f.ctx))

	delegator := cacher.NewCacheDelegator(cache, f.direct)
	f.t.Cleanup(delegator.Stop)
	f.Interface = delegator
}

func await(t *testing.T, goal string, reached func() bool) {
	require.Eventually(t, reached, members.MaxWait, 10*time.Millisecond, "timed out waiting for %s", goal)
}

func (f *fixture) isCached() bool {
	_, cached := f.Interface.(*cacher.CacheDelegator)
	return cached
}
