package main

import "time"

// request is an entry in the timeline of an open loop, from which a caller computes the latency of any period.
type request struct {
	// When it was due, in seconds since the Unix epoch.
	Due       float64 `json:"due"`
	LatencyMs float64 `json:"ms"`
	Failed    bool    `json:"failed,omitempty"`
}

func completedRequest(due time.Time, err error) request {
	return request{float64(due.UnixMicro()) / 1e6, float64(time.Since(due).Microseconds()) / 1e3, err != nil}
}
