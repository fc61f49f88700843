package main

import (
	"fmt"
	"maps"
	"slices"

	"go.etcd.io/etcd/tests/v3/robustness/model"
)

// orderWrites returns the requests that took effect, in their order. etcd's tests read this list from etcd's log files.
//
// Each revision belongs to the request that was acknowledged with it, or else to an unanswered request whose effect in
// the model equals what the watchers saw. The list holds only requests that clients sent, each once. The validators
// compute the expected events and values from those requests, and not from the watches.
func orderWrites(h history) ([]*operation, error) {
	known, err := collectEvidence(h)
	if err != nil {
		return nil, err
	}

	// A grant creates no revision. The check of linearizability finds its place.
	ordered := slices.Clone(known.grants)
	state := model.DeterministicModel(model.ModelKeys(known.all)).Init().(model.EtcdState)
	for _, grant := range known.grants {
		state, _ = state.Step(requestOf(grant))
	}

	for revision := int64(2); revision <= known.lastRevision; revision++ {
		author := known.takeAuthor(state, revision)
		if author == nil {
			return nil, fmt.Errorf("no request explains revision %d, whose events are %v", revision, known.events[revision])
		}
		if state, _ = state.Step(requestOf(author)); state.Revision != revision {
			return nil, fmt.Errorf("the write that was acknowledged with revision %d changes nothing in the model", revision)
		}
		ordered = append(ordered, author)
	}

	// Listing an unanswered compaction last leaves open whether and when it happened.
	return append(ordered, known.unansweredCompactions...), nil
}

// evidence is what a history shows about the origin of each revision. Its lists are in the order of the calls.
type evidence struct {
	all                    []operation
	grants                 []*operation
	revocations            []*operation
	unansweredTransactions []*operation
	unansweredCompactions  []*operation

	lastRevision int64
	acknowledged map[int64]*operation
	events       map[int64]map[model.Event]bool
	existedAt    map[int64]int64 // the earliest time at which a client saw this revision or a later one
	taken        map[*operation]bool
}

func collectEvidence(h history) (*evidence, error) {
	e := &evidence{
		acknowledged: map[int64]*operation{},
		events:       map[int64]map[model.Event]bool{},
		existedAt:    map[int64]int64{1: 0},
		taken:        map[*operation]bool{},
	}
	for _, op := range h.operations() {
		if err := e.addOperation(op); err != nil {
			return nil, err
		}
	}

	for _, response := range h.watchResponses {
		for _, event := range response.Events {
			if e.events[event.Revision] == nil {
				e.events[event.Revision] = map[model.Event]bool{}
			}
			e.events[event.Revision][event.Event] = true
			e.saw(event.Revision, int64(response.Time))
		}
	}

	e.lastRevision = slices.Max(slices.Collect(maps.Keys(e.existedAt)))
	for revision := e.lastRevision - 1; revision > 1; revision-- {
		e.saw(revision, e.existedAt[revision+1])
	}
	return e, nil
}

func (e *evidence) saw(revision, time int64) {
	if earlier, ok := e.existedAt[revision]; !ok || time < earlier {
		e.existedAt[revision] = time
	}
}

func (e *evidence) addOperation(op *operation) error {
	e.all = append(e.all, *op)
	request, response := requestOf(op), responseOf(op)
	if isAnswered(op) {
		e.saw(response.Revision, op.Return)
	}

	switch {
	case request.Type == model.LeaseGrant && isAnswered(op):
		e.grants = append(e.grants, op)
	case request.Type == model.LeaseRevoke:
		e.revocations = append(e.revocations, op)
	case request.Type == model.Compact && !isAnswered(op):
		e.unansweredCompactions = append(e.unansweredCompactions, op)
	case request.Type == model.Txn && !isAnswered(op):
		e.unansweredTransactions = append(e.unansweredTransactions, op)
	case request.Type == model.Txn && changedKeys(request.Txn, response.Txn):
		if e.acknowledged[response.Revision] != nil {
			return fmt.Errorf("revision %d was acknowledged twice", response.Revision)
		}
		e.acknowledged[response.Revision] = op
	}
	return nil
}

func changedKeys(request *model.TxnRequest, response *model.TxnResponse) bool {
	branch := request.OperationsOnSuccess
	if response.Failure {
		branch = request.OperationsOnFailure
	}
	return slices.ContainsFunc(branch, func(op model.EtcdOperation) bool { return op.Type == model.PutOperation }) ||
		slices.ContainsFunc(response.Results, func(result model.EtcdOperationResult) bool { return result.Deleted > 0 })
}

// takeAuthor returns the request that created a revision from the state before it, or nil. It returns no request twice.
func (e *evidence) takeAuthor(before model.EtcdState, revision int64) *operation {
	if author := e.acknowledged[revision]; author != nil {
		return author
	}

	// The response to a revocation does not say whether it created its revision.
	answeredWithRevision := func(op *operation) bool { return isAnswered(op) && responseOf(op).Revision == revision }
	unanswered := func(op *operation) bool { return !isAnswered(op) && e.events[revision] != nil }

	// If several requests fit, this order prefers the one that constrains the later history least.
	for _, group := range []struct {
		candidates []*operation
		qualifies  func(*operation) bool
	}{{e.revocations, answeredWithRevision}, {e.unansweredTransactions, unanswered}, {e.revocations, unanswered}} {
		for _, op := range group.candidates {
			if e.taken[op] || op.Call > e.existedAt[revision] || !group.qualifies(op) {
				continue
			}
			if after, _ := before.Step(requestOf(op)); explains(before, after, e.events[revision]) {
				e.taken[op] = true
				return op
			}
		}
	}
	return nil
}

// explains returns whether a step of the model creates a revision with these events. Without events, any change fits.
func explains(before, after model.EtcdState, events map[model.Event]bool) bool {
	for event := range events {
		_, existed := before.GetValue(event.Key)
		current, exists := after.GetValue(event.Key)
		if event.Type == model.DeleteOperation && (!existed || exists) {
			return false
		}
		if event.Type == model.PutOperation && (!exists || current.Value != event.Value || current.ModRevision != after.Revision) {
			return false
		}
	}

	changed := 0
	for i := range after.KeyValues {
		if after.KeyValues[i] != before.KeyValues[i] {
			changed++
		}
	}
	return changed > 0 && (len(events) == 0 || changed == len(events))
}
