package main

import (
	"fmt"
	"log"
	"maps"
	"slices"
	"sync"
)

// The counts that more than one file uses.
const (
	answeredRequests = "requests answered"
	watchEvents      = "watch events"
)

// maxProblems bounds the report, because one fault can damage every later response.
const maxProblems = 20

// An outcome is the result of a scenario. One without problems has passed every check.
type outcome struct {
	Problems []string
	Counts   map[string]int
}

// findings collects an outcome from many goroutines.
type findings struct {
	mutex    sync.Mutex
	problems []string
	counts   map[string]int
}

// count adds to a count, and returns the sum.
func (f *findings) count(name string, n int) int {
	f.mutex.Lock()
	defer f.mutex.Unlock()
	f.counts[name] += n
	return f.counts[name]
}

// report records a problem, unless err is nil.
func (f *findings) report(subject string, err error) {
	f.mutex.Lock()
	defer f.mutex.Unlock()
	if err != nil && len(f.problems) < maxProblems {
		log.Printf("PROBLEM %s: %v", subject, err)
		f.problems = append(f.problems, fmt.Sprintf("%s: %v", subject, err))
	}
}

func (f *findings) outcome() outcome {
	f.mutex.Lock()
	defer f.mutex.Unlock()
	return outcome{Problems: slices.Clone(f.problems), Counts: maps.Clone(f.counts)}
}
