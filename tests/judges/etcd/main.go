// Command etcd judges a server with the traffic, model and validators of etcd's robustness tests.
//
// Each scenario starts a cluster, injects a fault under traffic, and validates the history that the clients recorded.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"time"
)

// faults lists the scenarios of one round.
var faults = []struct {
	members int
	fault   string
}{
	{1, "kill-all"},
	{1, "defragment-and-kill"},
	{3, "kill-leader"},
	{3, "kill-follower"},
	{3, "kill-all"},
	{3, "stop-leader"},
	{3, "pause-leader"},
	{3, "isolate-leader"},
	{3, "cut-one-link"},
	{3, "snapshot-after-partition"},
	{3, "snapshot-after-outage"},
	{3, "snapshot-and-kills"},
	{3, "replace"},
	{3, "move-leader"},
	{3, "one-after-another"},
	{3, "overlapping"},
}

// planted lists the scenarios with a defect. Each passes only if the check that is meant for its defect fails.
var planted = []scenario{
	{Defect: staleRead, Members: 3, Fault: "isolate-follower", FoundBy: "linearization: Failure"},
	{Defect: lostEvent, Members: 1, Fault: "none", FoundBy: "watch: Failure"},
	{Defect: wrongPast, Members: 1, Fault: "none", FoundBy: "past reads: Failure"},
	{Defect: flippedBit, Members: 1, Fault: "none", FoundBy: "damaged value"},
	{Defect: lostWrites, Members: 1, Fault: "roll-back", FoundBy: "acknowledged twice"},
}

func main() {
	server := flag.String("server", "", "The program to judge")
	rounds := flag.Int("rounds", 3, "Runs of each fault. Three rounds pair each fault with each kind of traffic")
	only := flag.String("only", "", "Run only the scenarios whose names match this regular expression")
	child := flag.String("child", "", "For internal use: run the scenario that this JSON describes")
	flag.Parse()

	if *child != "" {
		log.SetFlags(log.Ltime | log.Lmicroseconds | log.LUTC)
		var s scenario
		check(json.Unmarshal([]byte(*child), &s))
		s.save(outcomeFile, s.run())
		return
	}

	log.SetFlags(0)
	filter := regexp.MustCompile(*only)
	scenarios := slices.DeleteFunc(plan(*rounds), func(s scenario) bool { return !filter.MatchString(s.Name) })
	if len(scenarios) == 0 {
		log.Fatal("-rounds and -only select no scenario")
	}
	if _, err := exec.LookPath(*server); err != nil {
		log.Fatalf("-server must name a program: %v", err)
	}
	if !judge(*server, scenarios) {
		os.Exit(1)
	}
}

func plan(rounds int) (scenarios []scenario) {
	for _, s := range planted {
		s.Name, s.Traffic = "planted-"+string(s.Defect), "etcd"
		scenarios = append(scenarios, s)
	}

	kinds := slices.Sorted(maps.Keys(generators))
	for round := range rounds {
		for i, f := range faults {
			kind := kinds[(i+round)%len(kinds)]
			name := fmt.Sprintf("round%d-members%d-%s-%s", round+1, f.members, f.fault, kind)
			scenarios = append(scenarios, scenario{Name: name, Members: f.members, Fault: f.fault, Traffic: kind})
		}
	}
	return scenarios
}

// judge runs the scenarios, and returns whether all passed. It keeps the files of the others.
func judge(server string, scenarios []scenario) bool {
	var valid, found, failed int
	totals := map[string]int{}

	for _, s := range scenarios {
		s.Server, s.Dir = server, must(os.MkdirTemp("", "conclave-judge-"))
		start := time.Now()
		result := s.runInChild()
		summary := fmt.Sprintf("%s in %.0f s", s.Name, time.Since(start).Seconds())
		problems := strings.Join(result.Problems, "; ")

		switch {
		case s.Defect == "" && len(result.Problems) == 0:
			valid++
			for name, count := range result.Counts {
				totals[name] += count
			}
			fmt.Printf("step passed: %s: %d requests, %d events\n", summary, result.Counts[answeredRequests], result.Counts[watchEvents])
		case s.Defect != "" && strings.Contains(problems, s.FoundBy):
			found++
			fmt.Printf("step passed: %s: found: %.200s\n", summary, problems[strings.Index(problems, s.FoundBy):])
		default:
			failed++
			if s.Defect != "" {
				problems = fmt.Sprintf("no check reported %q. %s", s.FoundBy, problems)
			}
			fmt.Printf("FAILED: %s: %.500s\nIts files are in %s\n", summary, problems, s.Dir)
			continue
		}
		check(os.RemoveAll(s.Dir))
	}

	for _, name := range slices.Sorted(maps.Keys(totals)) {
		fmt.Printf("%9d %s\n", totals[name], name)
	}
	fmt.Printf("%d histories valid, %d planted defects found, %d scenarios failed\n", valid, found, failed)
	return failed == 0
}

// runInChild gives the scenario a process of its own, because the imported loops can panic or never return.
func (s scenario) runInChild() (result outcome) {
	output := must(os.Create(filepath.Join(s.Dir, "judge.log")))
	defer output.Close()
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Minute)
	defer cancel()

	command := exec.CommandContext(ctx, must(os.Executable()), "-child", string(must(json.Marshal(s))))
	command.Stdout, command.Stderr = output, output
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := command.Run(); err != nil {
		return outcome{Problems: []string{fmt.Sprintf("the judge did not finish (%v); see judge.log", err)}}
	}

	check(json.Unmarshal(must(os.ReadFile(filepath.Join(s.Dir, outcomeFile))), &result))
	return result
}
