package kubernetes

import (
	"bytes"
	"context"
	"errors"
	"strconv"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"k8s.io/apimachinery/pkg/fields"
	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apiserver/pkg/apis/example"
	"k8s.io/apiserver/pkg/storage"
	"k8s.io/apiserver/pkg/storage/etcd3"
	storagetesting "k8s.io/apiserver/pkg/storage/testing"
	"k8s.io/apiserver/pkg/storage/value"
)

// valuePrefix starts each stored value, in place of encryption.
const valuePrefix = "sealed:"

// errInjected is the failure that a test asked for.
var errInjected = errors.New("injected failure")

func keyOf(object runtime.Object) (string, error) { return storage.NamespaceKeyFunc(podPrefix, object) }

func nodeOf(object any) ([]string, error) { return []string{object.(*example.Pod).Spec.NodeName}, nil }

// attributesOf returns what the tests' selectors can match.
func attributesOf(object runtime.Object) (labels.Set, fields.Set, error) {
	pod := object.(*example.Pod)
	return pod.Labels, fields.Set{
		"metadata.name":      pod.Name,
		"metadata.namespace": pod.Namespace,
		"spec.nodeName":      pod.Spec.NodeName,
	}, nil
}

// checkStored reads a key without the storage layer. It must hold a Pod, whose version is only in the key's revision.
func (f *fixture) checkStored(ctx context.Context, t *testing.T, key string) {
	response, err := f.admin.Get(ctx, key)
	require.NoError(t, err)
	require.Len(t, response.Kvs, 1)

	encoded, hasPrefix := bytes.CutPrefix(response.Kvs[0].Value, []byte(valuePrefix))
	require.True(t, hasPrefix, "the value of %s is %q", key, encoded)
	var pod example.Pod
	require.NoError(t, runtime.DecodeInto(f.codec, encoded, &pod))
	require.Empty(t, pod.ResourceVersion)
	require.Empty(t, pod.SelfLink)
}

// checkPages requires the last list to have decoded each object once, and to have read no more pages than it needed.
func (f *fixture) checkPages(t *testing.T, pageSize, objects uint64) {
	// The store doubles the size of each further page. A size of 0 is unlimited.
	pages := uint64(1)
	for fetched := pageSize; pageSize > 0 && fetched < objects; pages++ {
		pageSize *= 2
		fetched += pageSize
	}
	require.Equal(t, objects, f.transformer.original.GetReadsAndReset(), "objects decoded")
	require.Equal(t, pages, f.reads.GetReadsAndReset()+f.reads.GetStreamReadsAndReset(), "requests sent")
}

// addRevision writes a key that belongs to no resource, and returns the new revision.
func (f *fixture) addRevision(ctx context.Context, t *testing.T) int64 {
	response, err := f.admin.Put(ctx, "unrelated", "")
	require.NoError(t, err)
	return response.Header.Revision
}

// compact compacts as an API server does, and waits until the store has noticed.
func (f *fixture) compact(ctx context.Context, t *testing.T, resourceVersion string) {
	revision, err := strconv.ParseInt(resourceVersion, 10, 64)
	require.NoError(t, err)

	// API servers take turns by comparing the version of this key.
	turn, err := f.admin.Get(ctx, "compact_rev_key")
	require.NoError(t, err)
	var version int64
	if len(turn.Kvs) > 0 {
		version = turn.Kvs[0].Version
	}

	_, _, compacted, err := etcd3.Compact(ctx, f.client.Client, version, revision)
	require.NoError(t, err)
	require.Equal(t, revision, compacted)
	await(t, "the store to notice the compaction", func() bool { return f.CompactRevision() >= revision })
}

// listKeys returns the keys of all Pods, for the estimate of their size.
func (f *fixture) listKeys(ctx context.Context) (keys []string, err error) {
	response, err := f.admin.Get(ctx, podPrefix, clientv3.WithPrefix(), clientv3.WithKeysOnly())
	if err != nil {
		return nil, err
	}
	for _, pair := range response.Kvs {
		keys = append(keys, string(pair.Key))
	}
	return keys, nil
}

// corruption returns the error that marks an object as corrupt. Its type is private, so the store's own wrapper makes it.
func (f *fixture) corruption() error {
	wrapped := etcd3.WithCorruptObjErrorHandlingTransformer(f.transformer.original)
	_, _, err := wrapped.TransformFromStorage(f.ctx, []byte("no prefix"), value.DefaultContext{})
	require.Error(f.t, err)
	return err
}

func (f *fixture) UnderlyingStorage() storage.Interface { return f.direct }

func (f *fixture) UpdateTransformer(modify storagetesting.TransformerModifier) (undo func()) {
	previous := f.transformer.current.Load()
	f.transformer.current.Store(new(modify(*previous)))
	return func() { f.transformer.current.Store(previous) }
}

func (f *fixture) UpdatePrefixTransformer(modify storagetesting.PrefixTransformerModifier) (undo func()) {
	// The tests change the transformer in place, so they get a new one.
	return f.UpdateTransformer(func(value.Transformer) value.Transformer { return modify(newPrefixTransformer()) })
}

// A swappableTransformer lets a test change how a running store transforms values.
type swappableTransformer struct {
	original *storagetesting.PrefixTransformer
	current  atomic.Pointer[value.Transformer]
	failing  atomic.Bool
}

func newPrefixTransformer() *storagetesting.PrefixTransformer {
	return storagetesting.NewPrefixTransformer([]byte(valuePrefix), false)
}

func newTransformer() *swappableTransformer {
	s := &swappableTransformer{original: newPrefixTransformer()}
	s.current.Store(new(value.Transformer(s.original)))
	return s
}

func (s *swappableTransformer) TransformToStorage(ctx context.Context, data []byte, key value.Context) ([]byte, error) {
	return (*s.current.Load()).TransformToStorage(ctx, data, key)
}

func (s *swappableTransformer) TransformFromStorage(ctx context.Context, data []byte, key value.Context) ([]byte, bool, error) {
	if s.failing.Load() {
		return nil, false, errInjected
	}
	return (*s.current.Load()).TransformFromStorage(ctx, data, key)
}

// A failingCodec decodes nothing while a test says so.
type failingCodec struct {
	runtime.Codec
	failing atomic.Bool
}

func (c *failingCodec) Decode(data []byte, kind *schema.GroupVersionKind, into runtime.Object) (runtime.Object, *schema.GroupVersionKind, error) {
	if c.failing.Load() {
		return nil, nil, errInjected
	}
	return c.Codec.Decode(data, kind, into)
}
