package main

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/validate"
	"go.uber.org/zap"
)

// validate passes the history to etcd's three validators, and to two checks of our own.
func (t *trial) validate(h history) {
	writes, err := orderWrites(h)
	if err != nil {
		t.report("order of writes", err)
		return
	}
	var requests []model.EtcdRequest
	applied := map[*operation]bool{}
	for _, op := range writes {
		requests, applied[op] = append(requests, requestOf(op)), true
	}
	t.countOperations(h, applied)

	// The other unanswered requests changed no key. Leaving them out shortens the search, and makes no wrong history legal.
	relevant := h.filter(func(op *operation) bool { return isAnswered(op) || applied[op] })
	config := validate.Config{ExpectRevisionUnique: generators[t.Traffic].ExpectUniqueRevision()}
	result := validate.ValidateAndReturnVisualize(zap.NewExample(), config, relevant, requests, time.Minute)
	t.report("assumptions", requireSuccess(result.Assumptions))
	t.report("linearization", requireSuccess(result.Linearization.Result))
	t.report("watch", requireSuccess(result.Watch))
	t.report("past reads", requireSuccess(result.Serializable))

	t.report("local reads", t.checkLocalReads(model.NewReplay(requests)))
	t.report("retained history", checkRetention(h))
}

// requireSuccess differs from Result.Error, which accepts a validator that did not run.
func requireSuccess(result validate.Result) error {
	if result.Status == validate.Success {
		return nil
	}
	return errors.New(cmp.Or(result.String(), "not validated"))
}

func (t *trial) countOperations(h history, applied map[*operation]bool) {
	for _, op := range h.operations() {
		switch {
		case isAnswered(op):
			t.count(answeredRequests, 1)
			if responseOf(op).Compact != nil {
				t.count("compactions", 1)
			}
		case requestOf(op).Type == model.Txn && applied[op]:
			t.count("unanswered writes that took effect", 1)
		}
	}
	for _, response := range h.watchResponses {
		t.count(watchEvents, len(response.Events))
	}
	t.count("local reads", len(t.localReads.responses))
}

// checkLocalReads requires each read with the serializable flag to equal the model at the revision in its header.
func (t *trial) checkLocalReads(replay *model.EtcdReplay) error {
	for _, response := range t.localReads.responses {
		state, err := replay.StateForRevision(response.Header.Revision)
		if err != nil {
			return err
		}

		keys, values, leases := state.KeysValueLeases()
		same := len(keys) == len(response.Kvs)
		for i, pair := range response.Kvs {
			value := model.ValueRevision{Value: model.ToValueOrHash(string(pair.Value)), ModRevision: pair.ModRevision, Version: pair.Version}
			same = same && keys[i] == string(pair.Key) && values[i] == value && leases[i] == pair.Lease
		}
		if !same {
			return fmt.Errorf("member %x returned %v at revision %d, but the model has %v %v %v",
				response.Header.MemberId, response.Kvs, response.Header.Revision, keys, values, leases)
		}
	}
	return nil
}

// checkRetention requires a compaction behind each "compacted" error and each missing previous value.
// etcd's validators always accept both.
func checkRetention(h history) error {
	operations := h.operations()
	compactions := slices.DeleteFunc(slices.Clone(operations), func(op *operation) bool { return requestOf(op).Compact == nil })
	isRetained := func(revision, time int64) bool {
		return revision >= 0 && !slices.ContainsFunc(compactions, func(op *operation) bool {
			return op.Call < time && requestOf(op).Compact.Revision > revision
		})
	}

	for _, op := range operations {
		read := requestOf(op).Range
		if read != nil && strings.Contains(responseOf(op).Error, "compacted") && isRetained(read.Revision, op.Return) {
			return fmt.Errorf("a read at revision %d was refused as compacted", read.Revision)
		}
	}

	for request, response := range h.watchResponses {
		received := int64(response.Time)
		if strings.Contains(response.Error, "compacted") && isRetained(request.Revision, received) {
			return fmt.Errorf("a watch from revision %d was cancelled as compacted", request.Revision)
		}
		for _, event := range response.Events {
			if request.WithPrevKV && !event.IsCreate && event.PrevValue == nil && isRetained(event.Revision-1, received) {
				return fmt.Errorf("the event of %q at revision %d lacks its previous value", event.Key, event.Revision)
			}
		}
	}
	return nil
}
