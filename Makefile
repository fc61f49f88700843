# Short names for the scripts that do the work. Each installs what it needs on a fresh Debian or Ubuntu (or says what to
# install), honours CARGO_TARGET_DIR, and may be run from anywhere with `make -C`.

.DEFAULT_GOAL := help
.PHONY: help run cluster build test verify sim mutants mutate fuzz sanitize chaos power rot lab lint bench profile catchup changes leases availability locks queues apiserver scale size release format

help: ## What can be done here
	@echo 'Conclave: a coordination service that speaks the etcd v3 API.'
	@echo
	@sed -n 's/^\([a-z]*\):.*## /  make \1|/p' $(MAKEFILE_LIST) | awk -F'|' '{ printf "%-14s %s\n", $$1, $$2 }'
	@echo
	@echo 'First time here? `make run`, then in another terminal the three lines that it prints.'

run: ## Build and serve one member on 127.0.0.1:2379, data in ./data
	@scripts/run.sh

cluster: ## Build and serve three members on 127.0.0.1:2379, 2389 and 2399, data in ./data-1 to ./data-3
	@scripts/cluster.sh

build: ## Build all programs into release/ under CARGO_TARGET_DIR (default ./target)
	@scripts/build.sh conclave conclavectl conclave-operator kubectl-conclave

test: ## Everything that a newcomer should see pass (some 20 minutes on two cores, and the build)
	@scripts/test.sh

verify: ## The long proofs: lint, licences, simulation, crash points, 100,000 operations against etcd; ONLY="chaos power" for some
	@scripts/verify.sh $(ONLY)

sim: ## The simulator: SEED=17 replays one seed with its trace and its picture; otherwise a hundred fresh ones, or MINUTES=60
	@scripts/sim.sh

mutants: ## Put known defects back one by one: the simulator, or a test, must find each of them
	@scripts/mutants.sh

mutate: ## Change conditions and statements of the core rooms mechanically: ONE_IN=20 of some thousands; tests must notice
	@scripts/proof.sh mutate $(if $(ONE_IN),--one-in $(ONE_IN))

sanitize: ## The rooms that have threads under the thread and the address sanitizer
	@scripts/sanitize.sh

fuzz: ## Each decoder against libFuzzer: SECONDS=60 for each, TARGET=log for one, KEEP=1 to keep what was found
	@scripts/fuzz.sh $(SECONDS)

lint: ## Formatting, clippy without a warning, rules of the house
	@scripts/lint.sh

chaos: ## Real members under faults of processes, networks, disks and clocks: MINUTES=3, or SEED and MEMBERS of a failing run
	@scripts/chaos.sh

power: ## Real members on disks of their own whose power is cut: ROUNDS=20, or SEED of a failing run
	@scripts/power.sh

rot: ## Damage each kind of file of a real member, DAMAGES=5000 times: no answer may be wrong; HEAL=1: one of three, which must heal
	@scripts/proof.sh rot $(if $(HEAL),--heal) $(if $(DAMAGES),--damages $(DAMAGES)) $(if $(SEED),--seed $(SEED))

lab: ## A real Kubernetes of three nodes on this machine, and the operator's trials in it
	@scripts/charts.sh
	@scripts/lab.sh

bench: ## Against etcd 3.7.1, ZooKeeper and Consul, interleaved, then locks, changes and leases; writes docs/benchmarks (well over an hour)
	@scripts/measure.sh bench
	@$(MAKE) --no-print-directory --keep-going locks changes leases

profile: ## Where the CPU of a put, a get and an event goes, by perf; writes flame graphs and docs/performance.md
	@scripts/measure.sh profile

catchup: ## A member that comes back a million entries behind, or behind a cut log: what clients feel of it
	@scripts/measure.sh catch_up

changes: ## A leader that is moved, a newcomer with 1 GiB to copy, a backup, snapshot, mirror and compaction of it: what clients feel of each
	@scripts/measure.sh changes --etcd --out docs/benchmarks
	@scripts/measure.sh changes --mixed --only newcomer,backup --out docs/benchmarks; mixed=$$?; scripts/measure.sh changes && exit $$mixed

leases: ## 100,000 leases that run out at once: how soon they are gone, and what clients feel of it
	@scripts/measure.sh leases; ordered=$$?; scripts/measure.sh leases --scattered --etcd-rounds 0 --out docs/benchmarks && exit $$ordered

availability: ## Members killed, moved, cut off, with a slow disk, under storms: what clients feel of each, beside what they may feel
	@scripts/measure.sh availability

locks: ## Locks from hand to hand against etcd's client library on etcd, long lines, holders that are killed
	@scripts/measure.sh locks

queues: ## A million jobs with workers that are killed, a topic, shards from hand to hand
	@scripts/measure.sh queues

apiserver: ## A real Kubernetes that stores in Conclave, and in etcd: nothing lost, and what it costs
	@scripts/measure.sh apiserver

scale: ## A million keys: memory, restart, and whether a compaction is felt (several minutes)
	@scripts/scale.sh

size: ## One member grows to 10 GiB: memory, restart, lists, backups, newcomers (needs 32 GiB of disk)
	@scripts/measure.sh size

release: ## Archive, Debian package, container image, bill of materials: built, packed and tried
	@scripts/release.sh
	@scripts/packages.sh "$${CARGO_TARGET_DIR:-target}/release"

format: ## Format everything
	@cargo fmt --all
