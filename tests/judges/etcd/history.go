package main

import (
	"cmp"
	"slices"
	"strings"

	"github.com/anishathalye/porcupine"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
)

// A history is everything that the clients recorded.
type history []report.ClientReport

// An operation is a request with its response or error, and the times of both.
type operation = porcupine.Operation

func requestOf(op *operation) model.EtcdRequest        { return op.Input.(model.EtcdRequest) }
func responseOf(op *operation) model.MaybeEtcdResponse { return op.Output.(model.MaybeEtcdResponse) }

// isAnswered returns false if the client cannot know whether the request took effect.
func isAnswered(op *operation) bool { return responseOf(op).Error == "" }

// operations returns the requests that were sent, in the order of their calls.
func (h history) operations() (sent []*operation) {
	for _, client := range h {
		for i := range client.KeyValue {
			if op := &client.KeyValue[i]; !strings.Contains(responseOf(op).Error, errWithheld.Error()) {
				sent = append(sent, op)
			}
		}
	}
	slices.SortFunc(sent, func(a, b *operation) int { return cmp.Compare(a.Call, b.Call) })
	return sent
}

// watchResponses iterates over every watch response, with the request of its watch.
func (h history) watchResponses(yield func(model.WatchRequest, model.WatchResponse) bool) {
	for _, client := range h {
		for _, watch := range client.Watch {
			for _, response := range watch.Responses {
				if !yield(watch.Request, response) {
					return
				}
			}
		}
	}
}

// filter returns a copy with all watches, and only some of the operations.
func (h history) filter(keep func(*operation) bool) history {
	filtered := slices.Clone(h)
	for i, client := range h {
		filtered[i].KeyValue = nil
		for j := range client.KeyValue {
			if op := &client.KeyValue[j]; keep(op) {
				filtered[i].KeyValue = append(filtered[i].KeyValue, *op)
			}
		}
	}
	return filtered
}
