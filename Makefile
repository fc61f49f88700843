# Each target installs the tools that it needs on Debian or Ubuntu, and honours CARGO_TARGET_DIR.

.DEFAULT_GOAL := help
.PHONY: help setup run cluster build test verify sim situations site judges mutants mutate sanitize fuzz lint chaos power rot lab bench jobs profile catchup changes leases availability locks queues apiserver scale size sync release format generate soak docs

help: ## Show this list
	@awk -F':.*## ' '/^##@ / { print "\n" substr($$0, 5) } /^[a-z]+:.*## / { printf "  make %-13s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

setup: ## Install the programs that the tests of make verify run, such as etcd
	@bash -ec '. scripts/env.sh; scripts/test-tools.sh'

run: ## Build conclave and conclavectl, and start one member on 127.0.0.1:2379, with data in ./data
	@scripts/run.sh

cluster: ## Build and start three members on ports 2379, 2389 and 2399
	@scripts/cluster.sh

build: ## Build all programs into target/release
	@scripts/build.sh conclave conclavectl conclave-operator kubectl-conclave

test: ## Run the unit tests and the quick cluster tests; needs only the compilers
	@scripts/verify.sh test $(ALSO)

verify: ## Run the integration tests and the linters; installs their tools (ONLY="compat faults")
	@scripts/verify.sh $(ONLY)

soak: ## Run the long suites with fresh seeds; takes hours (ONLY="chaos power", SEED, MINUTES)
	@scripts/verify.sh --soak $(ONLY)

lint: ## Check formatting, and run the linters
	@scripts/lint.sh

format: ## Format the Rust code
	@cargo fmt --all

generate: ## Rewrite the generated files, such as the references and the CRDs
	@scripts/generate.sh

docs: ## Build the manual into target/docs
	@"$$(scripts/setup.sh mdbook)" build docs

bench: ## Compare with etcd, ZooKeeper and Consul; updates docs/benchmarks.md
	@scripts/measure.sh publish

release: ## Build and test the archive, Debian package and container image
	@scripts/release.sh
	@scripts/packages.sh "$${CARGO_TARGET_DIR:-target}$(if $(PORTABLE),/portable)/release"

##@ Single test tools; see docs/internals/testing.md

# Expands to the flag $(1) with the value of the variable $(2), if that is set.
flag = $(if $($(2)),--$(1) "$$$(2)")

sim: ## Run the simulator (SEED, MINUTES)
site: ## Test planned work, failures and traffic on a deployed site (PART)
judges: ## Run etcd's history checker and Kubernetes' storage tests (PART, ROUNDS)
mutants: ## Check that the tests find each planted defect
sanitize: ## Run the threaded modules under the sanitizers
sim site judges mutants sanitize:
	@scripts/$@.sh

situations: ## Run each guarantee's scenario in many situations (SITUATION, SCENARIO)
	@scripts/setup.sh chaos
	@scripts/proof.sh situations $(call flag,situation,SITUATION) $(call flag,scenario,SCENARIO)

chaos: ## Inject faults into real members, and check the history (MINUTES, SEED)
	@scripts/setup.sh chaos
	@scripts/proof.sh chaos $(or $(call flag,kills,KILLS),--seconds $$(($(or $(MINUTES),3) * 60))) $(call flag,seed,SEED) \
		$(call flag,members,MEMBERS) $(call flag,previous,PREVIOUS) $(call flag,situation,SITUATION)

power: ## Cut the power of real file systems (ROUNDS, SEED)
	@scripts/setup.sh power
	@scripts/proof.sh power --rounds $(or $(ROUNDS),8) $(call flag,seed,SEED) $(call flag,members,MEMBERS)

mutate: ## Alter the code mechanically, and check that the tests notice (ONE_IN)
	@scripts/proof.sh mutate $(call flag,one-in,ONE_IN)

fuzz: ## Fuzz each decoder (SECONDS, TARGET)
	@scripts/fuzz.sh $(SECONDS)

rot: ## Corrupt a member's files (DAMAGES, HEAL)
	@scripts/proof.sh rot $(if $(HEAL),--heal) $(call flag,damages,DAMAGES) $(call flag,seed,SEED)

lab: ## Run the operator on a real Kubernetes of three nodes
	@scripts/charts.sh
	@scripts/lab.sh

##@ Single benchmarks; see docs/internals/benchmarking.md

jobs: ## Time everyday jobs through each interface, beside the peers, worst first
profile: ## Show where a member spends its CPU time
availability: ## Measure the time without service after failures
locks: ## Measure the handover of locks, and a standby's takeover (needs root)
	@scripts/measure.sh locks
	@scripts/measure.sh takeover
queues: ## Measure queues and topics
apiserver: ## Run Kubernetes' API server on Conclave and on etcd
scale: ## Measure a store with many keys
size: ## Measure a large store
jobs profile availability queues apiserver scale size:
	@scripts/measure.sh $@

sync: ## Measure the sync of Kubernetes Services
	@scripts/charts.sh --bench

catchup: ## Measure how fast a follower catches up
	@scripts/measure.sh catch_up

changes: ## Measure latency during leader transfers, new members and backups
	@scripts/measure.sh changes --etcd
	@scripts/measure.sh changes --mixed --only add-member,backup; mixed=$$?; scripts/measure.sh changes && exit $$mixed

leases: ## Measure the expiry of many leases at once
	@scripts/measure.sh leases; ordered=$$?; scripts/measure.sh leases --scattered && exit $$ordered
