package conclave

import (
	"context"
	"crypto/rand"
	"errors"
	"io"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

const (
	attemptTimeout    = 2 * time.Second
	maxAttemptTimeout = 32 * time.Second
	retryPause        = 100 * time.Millisecond
)

// failingCalls is shared by all clients, because the KV of a wrapped client does not lead back to its router.
var failingCalls waitLog

// retry repeats an idempotent call that goes through a router. After a failure, the next attempt goes to another
// member. The router ends an attempt whose member is silent, so one that is only slow can have a long time.
func retry[T any](ctx context.Context, call func(context.Context) (T, error)) (T, error) {
	return retryWithLimit(ctx, maxAttemptTimeout, call)
}

// firstLimit returns the time for the first attempt of a call. On the application's own connection,
// only a short limit gets a call away from a silent member.
func firstLimit(kv clientv3.KV) time.Duration {
	if _, isRouted := kv.(routedKV); isRouted {
		return maxTransferTime
	}
	return attemptTimeout
}

// retryWithLimit doubles the time limit whenever an attempt exceeds it, because the call may only be slow.
func retryWithLimit[T any](ctx context.Context, limit time.Duration, call func(context.Context) (T, error)) (T, error) {
	began := time.Now()
	for wait := retryPause; ; wait = min(2*wait, time.Second) {
		attempt, cancel := context.WithTimeoutCause(ctx, limit, errSilent)
		result, err := call(attempt)
		timedOut := attempt.Err() != nil || code(err) == codes.DeadlineExceeded
		cancel()
		if err == nil || !(timedOut || transient(err)) {
			return result, err
		}
		if timedOut && limit < maxAttemptTimeout {
			limit = min(2*limit, maxAttemptTimeout)
		}
		if !pause(ctx, wait) {
			return result, errors.Join(context.Cause(ctx), err)
		}
		failingCalls.warnIfDue(began, "conclave: a call keeps failing; retrying", err)
	}
}

func code(err error) codes.Code {
	if etcd, ok := errors.AsType[rpctypes.EtcdError](err); ok {
		return etcd.Code()
	}
	if isCut(err) {
		return codes.Unavailable
	}
	return status.Code(err)
}

// isCut reports a response that was reset or ended early, as when a balancer loses its member. The request may have
// been applied, but gRPC gives these errors the codes of a refusal.
func isCut(err error) bool {
	failure, ok := errors.AsType[interface {
		error
		GRPCStatus() *status.Status
	}](err)
	if !ok {
		return false
	}

	text := failure.GRPCStatus().Message()
	isReset := strings.HasPrefix(text, "stream terminated by RST_STREAM")
	switch failure.GRPCStatus().Code() {
	case codes.Internal:
		return isReset || text == io.ErrUnexpectedEOF.Error() || text == "server closed the stream without sending trailers"
	case codes.Unknown:
		// Trailers without a status have no text.
		return isReset || text == ""
	case codes.DeadlineExceeded:
		return false
	default:
		return isReset
	}
}

func transient(err error) bool {
	return code(err) == codes.Unavailable || code(err) == codes.DeadlineExceeded || err == errTokenRefused || isMemberBusy(err)
}

func isMemberBusy(err error) bool {
	return rpctypes.ErrorDesc(err) == rpctypes.ErrTooManyRequests.Error()
}

// isMemberFull reports the refusal of a new session that another member may accept, unlike one for --max-leases.
func isMemberFull(err error) bool {
	return strings.HasPrefix(status.Convert(err).Message(), "conclave: too many leases: renewals are late")
}

// canPass reports a lost session or lease, a full quota, or an alarm.
func canPass(err error) bool {
	return err == ErrLost || code(err) == codes.NotFound || code(err) == codes.ResourceExhausted || code(err) == codes.DataLoss
}

// pause returns false if ctx ends first.
func pause(ctx context.Context, duration time.Duration) bool {
	select {
	case <-ctx.Done():
		return false
	case <-time.After(duration):
		return true
	}
}

// denied reports whether a member refused the client's credentials, or the user lacks a permission.
func denied(err error) bool {
	return code(err) == codes.PermissionDenied || isWrongPassword(err)
}

func get(ctx context.Context, kv clientv3.KV, key string, options ...clientv3.OpOption) (*clientv3.GetResponse, error) {
	return retryWithLimit(ctx, firstLimit(kv), func(ctx context.Context) (*clientv3.GetResponse, error) {
		return kv.Get(ctx, key, options...)
	})
}

// commit applies a transaction once, however often it is sent, and returns whether its conditions held.
func commit(ctx context.Context, kv clientv3.KV, conditions []clientv3.Cmp, ops ...clientv3.Op) (bool, error) {
	// A transaction without operations is a serializable read, which a lagging member would answer from old data.
	if len(ops) == 0 {
		for _, condition := range conditions {
			ops = append(ops, clientv3.OpGet(string(condition.KeyBytes()), clientv3.WithCountOnly()))
		}
	}

	ctx = metadata.AppendToOutgoingContext(ctx, "conclave-idempotency-key", rand.Text())
	response, err := retryWithLimit(ctx, firstLimit(kv), func(ctx context.Context) (*clientv3.TxnResponse, error) {
		return kv.Txn(ctx).If(conditions...).Then(ops...).Commit()
	})
	return err == nil && response.Succeeded, err
}
