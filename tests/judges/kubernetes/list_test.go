package kubernetes

import (
	"path"
	"reflect"
	"runtime"
	"strings"

	"github.com/stretchr/testify/require"
	"k8s.io/apiserver/pkg/features"
	"k8s.io/apiserver/pkg/storage"
	"k8s.io/apiserver/pkg/storage/etcd3"
	upstream "k8s.io/apiserver/pkg/storage/testing"
	"k8s.io/apiserver/pkg/storage/testing/correctness"
	"k8s.io/component-base/featuregate"
)

// leftOut gives the reason for each of Kubernetes' tests that is not in storageTests.
var leftOut = map[string]string{
	"RunBenchmarkStoreList":       "a benchmark of the API server's lists",
	"RunBenchmarkStoreStats":      "a benchmark of the API server's object counts",
	"RunBenchmarkWriteThroughput": "a benchmark of the API server's writes",
}

// A storageTest is one way to run one of Kubernetes' tests.
type storageTest struct {
	name    string // of the function in Kubernetes
	variant string
	run     func(*fixture)

	cached         bool                   // puts the watch cache in front of the store
	withoutFeature featuregate.Feature    // a feature gate to turn off
	runsAlone      bool                   // for a test that changes a global feature gate, or that needs the CPU
	keyParser      storage.ReverseKeyFunc // nil expects keys with a namespace
}

func (s storageTest) title() string {
	if s.variant == "" {
		return s.name
	}
	return s.name + "," + s.variant
}

func (s storageTest) as(variant string) storageTest {
	s.variant = variant
	return s
}

func (s storageTest) throughCache() storageTest {
	s.cached = true
	return s.as("cached")
}

func (s storageTest) without(feature featuregate.Feature) storageTest {
	s.withoutFeature = feature
	return s.alone().as("without-" + string(feature))
}

func (s storageTest) alone() storageTest {
	s.runsAlone = true
	return s
}

func (s storageTest) parsingKeysWith(parser storage.ReverseKeyFunc) storageTest {
	s.keyParser = parser
	return s
}

// nameOf takes a test's name from the function that is run, so that the list cannot claim another one.
func nameOf(function any) string {
	return strings.TrimPrefix(path.Ext(runtime.FuncForPC(reflect.ValueOf(function).Pointer()).Name()), ".")
}

// call describes a test that takes a context and a testing.T, and then the arguments that the given function returns.
func call(function any, arguments func(*fixture) []any) storageTest {
	return storageTest{name: nameOf(function), run: func(f *fixture) {
		values := []reflect.Value{reflect.ValueOf(f.ctx), reflect.ValueOf(f.t)}
		for _, argument := range arguments(f) {
			values = append(values, reflect.ValueOf(argument))
		}
		reflect.ValueOf(function).Call(values)
	}}
}

// plain describes a test that takes the store, and then these constants.
func plain(function any, constants ...any) storageTest {
	return call(function, func(f *fixture) []any { return append([]any{f}, constants...) })
}

// The arguments of the tests that need hooks.
func storedValues(f *fixture) []any     { return []any{f, f.checkStored} }
func pageCounts(f *fixture) []any       { return []any{f, f.checkPages} }
func newRevisions(f *fixture) []any     { return []any{f, f.addRevision} }
func compactions(f *fixture) []any      { return []any{f, f.compact} }
func corruptObjects(f *fixture) []any   { return []any{f, f.corruption()} }
func failingDecoder(f *fixture) []any   { return []any{f, f.codec.failing.Store} }
func failingTransform(f *fixture) []any { return []any{f, f.transformer.failing.Store} }
func encodedObjects(f *fixture) []any   { return []any{f, "", f.codec} }
func concurrency(f *fixture) []any      { return []any{f, f.isCached(), f.requests} }
func modelSteps(f *fixture) []any       { return []any{f, "", keyOf, f.compact} }
func compactRevision(f *fixture) []any  { return []any{f, f.addRevision, f.compact} }
func singleKeyLists(f *fixture) []any   { return []any{f.addRevision, f} }
func lists(f *fixture) []any            { return []any{f, f.compact, f.isCached(), f.requests} }
func rawClient(f *fixture) []any        { return []any{f, f.client.Client} }

func consistentLists(f *fixture) []any {
	const consistentReads = true
	hasSnapshots := f.isCached()
	return []any{f, f.addRevision, f.isCached(), consistentReads, hasSnapshots}
}

func aggregatedErrors(f *fixture) []any {
	f.Interface = etcd3.NewStoreWithUnsafeCorruptObjectDeletion(f.direct, pods)
	return corruptObjects(f)
}

func statistics(estimatesSize bool) func(*fixture) []any {
	return func(f *fixture) []any {
		if estimatesSize {
			require.NoError(f.t, f.EnableResourceSizeEstimation(f.listKeys))
		}
		return []any{f, f.codec, f.transformer, estimatesSize}
	}
}

func deleteEvents(namespaced, omitsPreviousValues bool) func(*fixture) []any {
	return func(f *fixture) []any { return []any{f, namespaced, omitsPreviousValues, f.watches} }
}

func resyncs(f *fixture) []any {
	// Only the watch cache has these modes, and the clock that the last two hooks would advance.
	const cached, syncsInBackground = false, false
	var noHook func()
	return []any{f, cached, syncsInBackground, f.compact, noHook, noHook}
}

func refuseKey(string) (name, namespace string, err error) { return "", "", errInjected }

var storageTests = []storageTest{
	// Single objects.
	call(upstream.RunTestCreate, storedValues),
	plain(upstream.RunTestCreateWithKeyExist),
	plain(upstream.RunTestCreateWithTTL),
	call(upstream.RunTestGet, newRevisions),
	plain(upstream.RunTestKeySchema),
	plain(upstream.RunTestTransformationFailure),

	// Updates.
	call(upstream.RunTestGuaranteedUpdate, storedValues),
	plain(upstream.RunTestGuaranteedUpdateChecksStoredData),
	plain(upstream.RunTestGuaranteedUpdateWithConflict),
	plain(upstream.RunTestGuaranteedUpdateWithSuggestionAndConflict),
	plain(upstream.RunTestGuaranteedUpdateWithTTL),
	call(upstream.RunTestOptimisticConcurrency, concurrency),
	call(upstream.RunTestUpdateOnce, encodedObjects),

	// Deletions.
	plain(upstream.RunTestConditionalDelete),
	call(upstream.RunTestDeleteExpectedTransformOrDecodeError, failingDecoder).as("decoder"),
	call(upstream.RunTestDeleteExpectedTransformOrDecodeError, failingTransform).as("transformer"),
	call(upstream.RunTestDeleteOnce, encodedObjects),
	plain(upstream.RunTestDeleteWithConflict),
	call(upstream.RunTestDeleteWithConflictAndMissingExpectedTransformOrDecodeError, failingDecoder),
	plain(upstream.RunTestDeleteWithSuggestion),
	plain(upstream.RunTestDeleteWithSuggestionAndConflict),
	plain(upstream.RunTestDeleteWithSuggestionAndMissingExpectedTransformOrDecodeError),
	plain(upstream.RunTestDeleteWithSuggestionOfDeletedObject),
	plain(upstream.RunTestPreconditionalDeleteWithOnlySuggestionPass),
	plain(upstream.RunTestPreconditionalDeleteWithSuggestion),
	plain(upstream.RunTestUnconditionalDelete),
	plain(upstream.RunTestValidateDeletionWithOnlySuggestionValid),
	plain(upstream.RunTestValidateDeletionWithSuggestion),

	// Lists.
	call(upstream.RunTestCompactRevision, compactRevision),
	call(upstream.RunTestConsistentList, consistentLists),
	call(upstream.RunTestGetListNonRecursive, singleKeyLists),
	plain(upstream.RunTestGetListRecursivePrefix),
	call(upstream.RunTestGetListWithErrorAggregation, aggregatedErrors),
	call(upstream.RunTestGetListWithoutErrorAggregation, corruptObjects).without(features.AllowUnsafeMalformedObjectDeletion),
	call(upstream.RunTestList, lists),
	call(upstream.RunTestListContinuation, pageCounts),
	call(upstream.RunTestListContinuationWithFilter, pageCounts),
	call(upstream.RunTestListInconsistentContinuation, compactions),
	call(upstream.RunTestListPaginationRareObject, pageCounts),
	plain(upstream.RunTestListPaging),
	plain(upstream.RunTestListResourceVersionMatch),
	plain(upstream.RunTestNamespaceScopedList),
	call(upstream.RunTestStats, statistics(false)),
	call(upstream.RunTestStats, statistics(true)).as("sizes"),

	// Watches.
	call(upstream.RunOptionalTestProgressNotify, newRevisions),
	plain(upstream.RunSendInitialEventsBackwardCompatibility),
	plain(upstream.RunTestClusterScopedWatch),
	plain(upstream.RunTestDelayedWatchDelivery),
	plain(upstream.RunTestDeleteTriggerWatch),
	plain(upstream.RunTestNamespaceScopedWatch),
	plain(upstream.RunTestWatch),
	plain(upstream.RunTestWatchContextCancel),
	call(upstream.RunTestWatchDeleteEventObjectHaveLatestRV, deleteEvents(true, false)),
	call(upstream.RunTestWatchDeleteEventObjectHaveLatestRV, deleteEvents(true, true)).as("keys-only"),
	call(upstream.RunTestWatchDeleteEventObjectHaveLatestRV, deleteEvents(false, true)).as("keys-only-cluster-scoped").
		parsingKeysWith(upstream.PodReverseKeyFunc(podPrefix, false)),
	plain(upstream.RunTestWatchDispatchBookmarkEvents, false),
	plain(upstream.RunTestWatchError),
	plain(upstream.RunTestWatchFromNonZero),
	call(upstream.RunTestWatchFromZero, compactions),
	plain(upstream.RunTestWatchInitializationSignal),
	call(upstream.RunTestWatchMultiKeyTransaction, rawClient),
	call(upstream.RunTestWatchResync, resyncs),
	call(upstream.RunTestWatchWithUnsafeDelete, corruptObjects),
	plain(upstream.RunTestWatchWithoutPrevKVReverseError, errInjected).parsingKeysWith(refuseKey),
	plain(upstream.RunTestWatcherTimeout),
	plain(upstream.RunWatchErrorIsBlockingFurtherEvents),
	plain(upstream.RunWatchListMatchSingle).alone(),
	plain(upstream.RunWatchSemanticInitialEventsExtended).alone(),
	plain(upstream.RunWatchSemantics).alone(),

	// Kubernetes' model of a store.
	call(correctness.RunTestCorrectness, modelSteps),

	// The tests whose requests differ without RangeStream, as they do before Kubernetes 1.37.
	call(upstream.RunTestConsistentList, consistentLists).without(features.EtcdRangeStream),
	call(upstream.RunTestList, lists).without(features.EtcdRangeStream),
	plain(upstream.RunWatchListMatchSingle).without(features.EtcdRangeStream),
	plain(upstream.RunWatchSemanticInitialEventsExtended).without(features.EtcdRangeStream),
	plain(upstream.RunWatchSemantics).without(features.EtcdRangeStream),

	// The tests in which the watch cache depends on the server's progress notifications, events or compactions.
	call(correctness.RunTestCorrectness, modelSteps).throughCache(),
	call(upstream.RunTestCompactRevision, compactRevision).throughCache(),
	call(upstream.RunTestConsistentList, consistentLists).throughCache(),
	call(upstream.RunTestGet, newRevisions).throughCache(),
	call(upstream.RunTestGetListNonRecursive, singleKeyLists).throughCache(),
	call(upstream.RunTestList, lists).throughCache(),
	call(upstream.RunTestOptimisticConcurrency, concurrency).throughCache(),
	// This one allows 20 ms for each of 100 writes.
	plain(upstream.RunTestOptionalWatchBookmarksWithCorrectResourceVersion).throughCache().alone(),
	plain(upstream.RunTestWatch).throughCache(),
	plain(upstream.RunTestWatchDispatchBookmarkEvents, true).throughCache(),
	call(upstream.RunTestWatchMultiKeyTransaction, rawClient).throughCache(),
}
