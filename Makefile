# Main targets: `make lab` (a cluster on this host, with a VM and a short benchmark) and `make test`. `make help` lists the rest.
# Each target installs what it needs (scripts/deps.sh). Labs need root.

SHELL := /bin/bash
# A distribution's own Rust is often too old, so it comes last.
export PATH := $(CURDIR)/target/tools/rust/bin:$(HOME)/.cargo/bin:$(CURDIR)/target/tools/bin:$(PATH):/usr/sbin:/sbin
export CARGO ?= cargo
# All builds of a profile select the same packages. Others would change library features, and so cause a second build.
PACKAGES := --workspace --exclude csv-fuzz
RELEASE := --release $(PACKAGES)
CSVCTL := target/release/csvctl
CSV_BENCH := target/release/csv-bench
# Labs are made of namespaces, mounts and loop devices.
SUDO := $(if $(filter 0,$(shell id -u)),,$(CURDIR)/scripts/as-root.sh)
# Compiles as the user, and runs the tests as root.
CARGO_TEST := $(CARGO) test $(if $(SUDO),--config 'target."cfg(unix)".runner="$(SUDO)"')
DOMAIN_TEST := $(CARGO) test --config 'target."cfg(unix)".runner="$(SUDO) $(CURDIR)/scripts/with-winbind-nss.sh"'

.PHONY: help deps build console install install-node install-proxmox install-docs check-links reference pictures deb rpm man lab lab-down vm-demo bench bench-latency bench-upload bench-snapshots bench-backups bench-scale bench-balancer bench-peers bench-guests
.PHONY: bench-copies bench-fleet bench-sites bench-redirected bench-workloads bench-files bench-locks bench-pages bench-size test-guest-image test-recipes test-templates test-repeats test-release lab-deps lab-build
.PHONY: check test test-long suites test-build test-programs test-unit test-e2e test-console test-soak test-snapshots test-services test-disk-moves test-operations test-backups test-outages test-vm test-hosts test-hosts-again test-trouble test-pages test-pages-guest test-upgrade test-proxmox fuzz

help:
	@echo "Try it"
	@echo "  make lab            Start a three-node cluster on this host, boot a VM and run a short benchmark"
	@echo "  make lab-down       Remove that cluster"
	@echo "Build"
	@echo "  make build          Build the release binaries and the web console"
	@echo "  make console        Build only the web console, in target/console"
	@echo "  make man            Generate the csvctl manual pages, in out/man"
	@echo "  make reference      Generate docs/reference and docs/openapi.json from the code"
	@echo "  make pictures       Retake the pictures in docs/pictures from a lab"
	@echo "  make deb, make rpm  Build the packages, in out/"
	@echo "  make install        Install binaries, systemd units and documentation under DESTDIR"
	@echo "Test"
	@echo "  make test           Run the quick suite: format, lints, unit tests and the main end-to-end tests"
	@echo "  make test-long      Run the other end-to-end tests, rustdoc and lintian"
	@echo "  make test-release   Run all of these targets, resume an earlier run, and print one table (most of a day)"
	@echo "  make test-repeats   Repeat end-to-end tests on ext4, on other cluster shapes and under random faults"
	@echo "  make check          Check only format, lints and documentation"
	@echo "  make check-links    Check the links in the repository and in the installed documentation"
	@echo "  make test-unit      Run only the unit tests and the simulation"
	@echo "  make test-e2e       Run only the end-to-end tests; TESTS=NAME selects some"
	@echo "  make test-console   Test the console in Chromium, including the long workflows"
	@echo "  make test-soak      Run 1,000 random operations and faults on each of three cluster shapes (an hour)"
	@echo "  make test-snapshots Test snapshots under 1,000 faults, with a database guest and on the oldest kernel (100 minutes)"
	@echo "  make test-guest-image Run Debian on a thin 2 TiB image through snapshots, moves and a crash (40 minutes)"
	@echo "  make test-recipes   Run the commands of docs/recipes.md: import an OVA, and restore a file from a backup"
	@echo "  make test-templates Test VM templates with a Debian guest and cloud-init"
	@echo "  make test-services  Test a file server in Active Directory, a load balancer and subvolume quotas (ten minutes)"
	@echo "  make test-outages   Run guests through outages of the network and the array, of up to 300 s each (45 minutes)"
	@echo "  make test-backups   Restore 30 backups of a database guest, and fail over between two labs with SSH (15 minutes)"
	@echo "  make test-operations Crash the driver after every step of every kind of operation, and combine the kinds"
	@echo "  make test-disk-moves Move a disk under fio with a crash at every step, and measure an IOPS limit (25 minutes)"
	@echo "  make test-trouble   Inject faults under load on ext4 and XFS, for CSV_TEST_SECONDS (1800) each"
	@echo "  make test-pages     Run generated programs for CSV_TEST_SECONDS (1800) without and with faults, databases, and the next target"
	@echo "  make test-pages-guest Run generated programs on the oldest kernel, for GUEST_MINUTES ($(GUEST_MINUTES))"
	@echo "  make test-upgrade   Test a rolling upgrade from the commit UPGRADE_FROM ($(UPGRADE_FROM))"
	@echo "  make test-vm        Test three nodes in VMs that share a SCSI disk (an hour without KVM)"
	@echo "  make test-hosts     Test the packages on three emulated Debian hosts; CSV_TEST_PARTS=NAME,... selects parts"
	@echo "  make test-hosts-again The same with the packages that are already built"
	@echo "  make test-proxmox   Test the Proxmox VE plugin on lab volumes; needs PVE_STORAGE_SOURCE (see tests/proxmox/run)"
	@echo "  make fuzz           Fuzz the message parsers and network listeners for FUZZ_SECONDS ($(FUZZ_SECONDS))"
	@echo "Measure"
	@echo "  make bench          Measure I/O and metadata performance; report in out/bench.html. Includes the next two"
	@echo "  make bench-workloads Compare VM workloads with a local XFS and GlusterFS; ARGS=--help lists the options"
	@echo "  make bench-files    Compare everyday file work with a local XFS and GlusterFS; also takes ARGS"
	@echo "  make bench-redirected Compare redirected I/O with the raw LUN and with SMB, and with its limits; also takes ARGS"
	@echo "  make bench-copies   Compare disk creation, import, restore, receive and disk moves with a local XFS; also takes ARGS"
	@echo "  make bench-locks    Compare the time for 4,000 byte-range locks with that for 400"
	@echo "  make bench-pages    Measure a guest and a direct reader beside other programs that map or write files"
	@echo "  make bench-size     Measure images with up to a million extents, and 300 open images; also takes ARGS"
	@echo "  make bench-latency  Measure failover and migration times, and compare them with their limits"
	@echo "  make bench-upload   Compare a 4 GiB upload through the API with a plain TLS server"
	@echo "  make bench-backups  Measure backups and a schedule for 300 VMs, and compare them with their targets"
	@echo "  make bench-sites    Measure the replicas of 150 VMs, and one's downtime as they move between two labs; also takes ARGS"
	@echo "  make bench-snapshots Measure snapshots, clones and incremental sends, and compare them with their targets"
	@echo "  make bench-scale    Measure idle cost and failover with 3 and 32 nodes and 64 volumes; CASES= selects"
	@echo "  make bench-balancer Compare a LoadBalancer with a plainly configured HAProxy"
	@echo "  make bench-guests   Measure attached disks and OCFS2, in VMs"
	@echo "  make bench-peers    Compare with GlusterFS, OCFS2 and ext4; report in out/bench-peers.html"

deps:
	@scripts/deps.sh build

lab-deps:
	@scripts/check-host.sh 5
	@scripts/deps.sh build lab

CONSOLE_MODULES := console/node_modules/.package-lock.json

$(CONSOLE_MODULES): console/package-lock.json | deps
	npm --prefix console ci --no-audit --no-fund

# Several steps of `make test` ask for it, so it is built only when something has changed.
target/console/index.html: $(CONSOLE_MODULES) docs/openapi.json \
		$(shell find console -name node_modules -prune -o -type f ! -name schema.d.ts -print)
	npm --prefix console run build
	@touch $@

console: target/console/index.html

build: deps console
	$(CARGO) build $(RELEASE) --bins

# What a node runs.
PROGRAMS := csvd csvfs csv-smbc csv-rhs csv-web csv-pam csvctl csv-bench

# Programs that only csvd and csvctl start are not for people's PATH; all find each other by their directory.
PREFIX ?= /usr
PROGRAM_DIR ?= target/release
LIBEXECDIR ?= $(PREFIX)/libexec/csvfs
UNITDIR ?= $(PREFIX)/lib/systemd/system
DOCDIR ?= $(PREFIX)/share/doc/csvfs
# Where Proxmox VE looks for storages of others.
PERLDIR ?= $(PREFIX)/share/perl5
# Cockpit finds the console here, and csv-web by ../../share from its own directory.
CONSOLEDIR := $(PREFIX)/share/cockpit/csvfs
# Whose names PAM's common rules have: debian or redhat.
PAM_STYLE ?= $(if $(wildcard /etc/pam.d/common-auth),debian,redhat)
install: install-node install-proxmox

install-proxmox:
	install -D -m 644 packaging/proxmox/CsvfsPlugin.pm $(DESTDIR)$(PERLDIR)/PVE/Storage/Custom/CsvfsPlugin.pm

install-node: install-docs
	install -d $(addprefix $(DESTDIR),$(PREFIX)/bin $(LIBEXECDIR) $(UNITDIR)/ClusterStorage-.mount.d /etc/csv \
		/etc/multipath/conf.d /etc/pam.d $(PREFIX)/lib/sysusers.d $(CONSOLEDIR) $(PREFIX)/share/csvfs \
		$(PREFIX)/lib/udev/rules.d $(PREFIX)/share/man/man1 $(PREFIX)/share/bash-completion/completions)
	install -m 755 $(addprefix $(PROGRAM_DIR)/,$(PROGRAMS)) packaging/proxmox/proxmox-ha-guard $(DESTDIR)$(LIBEXECDIR)
	ln -sf $(LIBEXECDIR)/csvctl $(DESTDIR)$(PREFIX)/bin/csvctl
	install -m 644 packaging/*.service $(DESTDIR)$(UNITDIR)
	install -m 644 packaging/ClusterStorage-.mount.d/csvfs.conf $(DESTDIR)$(UNITDIR)/ClusterStorage-.mount.d
	install -m 644 packaging/*.rules $(DESTDIR)$(PREFIX)/lib/udev/rules.d
	install -D -m 644 packaging/needrestart.conf $(DESTDIR)/etc/needrestart/conf.d/csvfs.conf
	install -m 644 packaging/multipath.conf $(DESTDIR)/etc/multipath/conf.d/csvfs.conf
	test -e $(DESTDIR)/etc/csv/csv.toml || install -m 644 packaging/csv.toml $(DESTDIR)/etc/csv
	test -e $(DESTDIR)/etc/pam.d/csvfs || install -m 644 packaging/pam.$(PAM_STYLE) $(DESTDIR)/etc/pam.d/csvfs
	install -m 644 packaging/sysusers.conf $(DESTDIR)$(PREFIX)/lib/sysusers.d/csvfs.conf
	cp -r target/console/. $(DESTDIR)$(CONSOLEDIR)
	chmod -R u=rwX,go=rX $(DESTDIR)$(CONSOLEDIR)
	install -m 644 packaging/monitoring/alerts.yml packaging/monitoring/dashboard.json packaging/ansible/cluster.yml \
		$(DESTDIR)$(PREFIX)/share/csvfs
	$(PROGRAM_DIR)/csvctl man $(DESTDIR)$(PREFIX)/share/man/man1
	$(PROGRAM_DIR)/csvctl completions bash > $(DESTDIR)$(PREFIX)/share/bash-completion/completions/csvctl

# The documents keep the layout of the repository, so that their links work.
install-docs:
	install -d $(DESTDIR)$(DOCDIR)
	cp -r README.md CHANGELOG.md CONTRIBUTING.md SECURITY.md LICENSE-MIT LICENSE-APACHE docs $(DESTDIR)$(DOCDIR)
	chmod -R u=rwX,go=rX $(DESTDIR)$(DOCDIR)

check-links:
	scripts/check-links.py .
	@staged=$$(mktemp -d) && trap 'rm -r "$$staged"' EXIT && \
		$(MAKE) --silent install-docs DESTDIR="$$staged" && scripts/check-links.py "$$staged$(DOCDIR)"

# Without CSV_TEST_UPDATE, the same unit tests fail when a generated file is out of date.
reference: deps
	CSV_TEST_UPDATE=1 $(CARGO) test $(PACKAGES) --lib --bin csvctl -- reference:: routes::

deb: build
	@scripts/package.sh deb

rpm: build
	@scripts/package.sh rpm

LAB_CSVCTL := target/lab/csvctl
LAB_BENCH := --quick --rounds 2 --modes direct,block-redirected,fs-redirected --jobs randread-qd32,randwrite-qd32,seqread-1m,seqwrite-1m

lab-build: lab-deps console
	$(CARGO) build --profile lab $(PACKAGES) $(addprefix --bin ,$(PROGRAMS))

lab: lab-build
	@if $(SUDO) $(LAB_CSVCTL) lab list --json | grep -q '"name": *"lab"'; then \
		echo "removing the lab of an earlier run"; $(SUDO) $(LAB_CSVCTL) lab down --name lab; \
	fi
	@$(SUDO) $(LAB_CSVCTL) lab up
	@$(SUDO) scripts/vm-demo.sh --lab lab n1 n3
	@mkdir -p out
	@$(SUDO) target/lab/csv-bench --lab lab $(LAB_BENCH) --summary --html out/lab.html > out/lab-summary.txt
	@echo
	@echo "A short benchmark of the three-node cluster:"
	@cat out/lab-summary.txt
	@$(SUDO) $(LAB_CSVCTL) --lab lab lab console
	@echo "The lab is still running. Try next:"
	@echo "  $(if $(SUDO),sudo )$(LAB_CSVCTL) lab exec n1 -- bash   # a shell on n1; the volume is /ClusterStorage/Volume1"
	@echo "  $(if $(SUDO),sudo )$(LAB_CSVCTL) lab crash n2          # power off the coordinator; 'lab restart n2' starts it again"
	@echo "  make lab-down   # remove the lab"
	@echo "Full report: $(CURDIR)/out/lab.html"

pictures: lab-build
	@scripts/deps.sh unit long backups
	@$(SUDO) scripts/pictures.sh target/lab

lab-down:
	@$(SUDO) $(LAB_CSVCTL) lab down --name lab

vm-demo: lab-build
	@$(SUDO) scripts/vm-demo.sh

# `scripts/bench.py --help` lists the suites.
BENCH = $(SUDO) scripts/bench.py

bench: lab-deps build
	@scripts/deps.sh peers
	@$(BENCH) io target/release
	@$(BENCH) workloads target/release $(ARGS)
	@$(BENCH) files target/release

DEPS_workloads := peers
DEPS_files := peers
DEPS_copies := unit
DEPS_balancer := unit services
DEPS_sites := unit backups

bench-copies bench-redirected bench-workloads bench-files bench-locks bench-pages bench-size bench-upload bench-snapshots bench-backups bench-fleet bench-sites bench-scale bench-balancer bench-peers: bench-%: lab-deps build
	@$(if $(DEPS_$*),scripts/deps.sh $(DEPS_$*))
	@$(BENCH) $* target/release $(ARGS) $(if $(CASES),--cases $(CASES))

bench-peers: bench-guests

# These lab tests record latencies. Here they run one at a time, with release binaries.
LATENCY_TESTS := failover::coordinator_crashes failover::planned_moves faults::coordinator_killed around::around_a_volume \
	resources::two_hundred shares:: vms::machines_of_a_crashed_node_run_again vms::machines_move_while_they_run \
	domain::tickets balancer:: vm_disks::disks_change

bench-latency: lab-deps build
	@scripts/deps.sh unit services
	@mkdir -p out && rm -f out/bench-latency.txt
	CSV_BENCH_LATENCIES=$(CURDIR)/out/bench-latency.txt \
		$(DOMAIN_TEST) $(RELEASE) --test lab -- --include-ignored --test-threads=1 $(LATENCY_TESTS)
	@$(CSV_BENCH) latency out/bench-latency.txt

bench-guests: lab-deps build
	@scripts/deps.sh unit guests peers
	@mkdir -p out && echo {} > out/bench-guests.json
	CSV_BENCH_OUT=$(CURDIR)/out/bench-guests.json $(CARGO_TEST) $(RELEASE) --test guests -- --ignored --nocapture speed

man: build
	@$(CSVCTL) man out/man

# scripts/run-tests.sh lists the checks and tests, and prints a summary of them.
RUN_TESTS := SUDO='$(SUDO)' scripts/run-tests.sh

check:
	@$(RUN_TESTS) lint rustdoc

# One build for the unit tests, the lab tests and the programs that they run.
test-build: test-programs console

TEST_SELECTION := --tests

test-programs: deps
	$(CARGO) build $(PACKAGES) --bins $(TEST_SELECTION)

# `make test test-long` runs both suites as one, with one summary.
PARTS_test := lint unit quick
PARTS_test-long := long rustdoc package
SUITES := $(or $(filter test test-long,$(MAKECMDGOALS)),test)

test test-long: suites
	@:

suites:
	@$(RUN_TESTS) $(foreach suite,$(SUITES),$(PARTS_$(suite)))

RELEASE_TARGETS := check test test-long test-repeats fuzz test-console test-upgrade test-services test-disk-moves test-operations test-backups test-proxmox \
	test-outages test-snapshots test-guest-image test-templates test-recipes test-soak test-trouble test-pages test-vm test-hosts

test-release:
	@scripts/test-release.sh $(RELEASE_TARGETS)

test-repeats:
	@$(RUN_TESTS) repeats

test-unit:
	@$(RUN_TESTS) unit

# CSV_TEST_FULL=1 runs the long versions of the tests.
test-e2e:
	@TESTS='$(TESTS)' $(RUN_TESTS) quick long repeats

test-console:
	@CSV_TEST_FULL=1 TESTS=console:: $(RUN_TESTS) quick long

# tests/src/longevity/mod.rs lists the variables. The shapes mostly wait, so they run side by side, each with its own log.
CSV_TEST_SHAPE ?= two three four

test-soak: lab-deps build
	@scripts/deps.sh unit
	$(CARGO) test $(RELEASE) --test lab --no-run
	@mkdir -p out; declare -A runs; failed=; for shape in $(CSV_TEST_SHAPE); do \
		echo "test-soak: shape $$shape writes to out/soak-$$shape.log"; \
		CSV_TEST_SHAPE=$$shape $(CARGO_TEST) $(RELEASE) --test lab -- longevity::soak --ignored --nocapture \
			> out/soak-$$shape.log 2>&1 & runs[$$shape]=$$!; \
	done; \
	trap 'kill $${runs[@]}; exit 130' INT TERM; \
	for shape in $(CSV_TEST_SHAPE); do wait $${runs[$$shape]} || failed="$$failed $$shape"; done; \
	[[ -z $$failed ]] || { echo "test-soak failed on these shapes:$$failed; see their logs in out/" >&2; exit 1; }

# Faults mostly wait, so four labs share them.
CSV_TEST_FAULTS ?= 1000
LAB_TEST := $(CARGO_TEST) $(RELEASE) --test lab -- --ignored --nocapture

test-snapshots: lab-deps build
	@scripts/deps.sh unit snapshots
	$(SUDO) scripts/run-in-guest.sh "$$($(CARGO) test $(PACKAGES) --lib --no-run --message-format json | \
		jq -r 'select(.target.name == "csv_coordinator").executable // empty')" --test-threads=1 sharing::rule_
	$(LAB_TEST) snapshot_guest::
	@mkdir -p out; runs=; failed=; for part in 1 2 3 4; do \
		echo "test-snapshots: a quarter of the faults is logged in out/snapshot-faults-$$part.log"; \
		CSV_TEST_FAULTS=$$(($(CSV_TEST_FAULTS) / 4)) $(LAB_TEST) snapshot_faults::soak > out/snapshot-faults-$$part.log 2>&1 & \
		runs="$$runs $$!"; \
	done; \
	trap 'kill $$runs; exit 130' INT TERM; \
	for run in $$runs; do wait $$run || failed=yes; done; \
	[[ -z $$failed ]] || { echo "test-snapshots failed; see out/snapshot-faults-*.log" >&2; exit 1; }

test-guest-image: lab-deps build
	@scripts/deps.sh hosts
	@$(SUDO) scripts/with-xfs.sh scripts/test-guest-image.py target/release $(ARGS)

test-recipes: lab-deps build
	@scripts/deps.sh recipes
	@$(SUDO) scripts/test-recipes.py target/release

test-templates: lab-deps build
	@scripts/deps.sh hosts templates
	@$(SUDO) scripts/test-templates.py target/release
	$(CARGO) test -p csv-vm --lib -- --ignored cloud_init::differential::

test-services: lab-deps test-build
	@scripts/deps.sh unit services
	$(DOMAIN_TEST) $(PACKAGES) --test lab -- --ignored --nocapture --test-threads=1 domain:: balancer::
	$(SUDO) scripts/run-in-guest.sh tests/subvolume-quotas.sh $(CURDIR)/target/debug/csvctl

test-outages: lab-deps test-build
	@scripts/deps.sh long
	$(CARGO_TEST) $(PACKAGES) --test lab -- --ignored --nocapture --test-threads=1 ride_through::

test-backups: lab-deps build
	@scripts/deps.sh unit snapshots backups
	$(LAB_TEST) backups:: fleet:: sites:: copies::a_fleet

test-operations: lab-deps test-build
	@scripts/deps.sh long
	$(CARGO_TEST) $(PACKAGES) --test lab -- --ignored --nocapture --test-threads=1 operations::

test-disk-moves: lab-deps test-build
	@scripts/deps.sh long
	$(CARGO_TEST) $(PACKAGES) --test lab -- --ignored --nocapture --test-threads=1 vm_disks:: libvirt::

# Three nodes and a storage as virtual machines; needs no KVM. Not part of `test`. Fails where it cannot run.
test-vm: lab-deps build
	@scripts/deps.sh unit guests || echo "test-vm: what the guests need cannot be installed here"
	$(CARGO) build $(RELEASE) --example pr
	$(CARGO_TEST) $(RELEASE) --test guests -- --nocapture --test-threads=1

# The previous release.
UPGRADE_FROM ?= f544aae6
OLD := $(CURDIR)/target/upgrade/$(UPGRADE_FROM)

test-upgrade: lab-deps test-build
	@scripts/deps.sh unit
	scripts/previous-release.sh $(UPGRADE_FROM)
	CSV_TEST_OLD_CSVCTL=$(OLD)/src/target/release/csvctl $(CARGO_TEST) $(PACKAGES) --test lab -- upgrade:: --ignored --nocapture

# Debian with systemd, multipath and libvirt, set up by the commands of docs/quick-start.md.
test-hosts: deb rpm
	$(if $(findstring upgrade,$(or $(CSV_TEST_PARTS),upgrade)),scripts/previous-release.sh $(UPGRADE_FROM) deb)
	@$(MAKE) --no-print-directory test-hosts-again

package = $(abspath $(lastword $(sort $(wildcard $(1)))))

test-hosts-again:
	@scripts/deps.sh unit guests hosts || echo "test-hosts: what the hosts need cannot be installed here"
	CSV_PACKAGE=$(call package,out/csvfs_*.deb) CSV_PLUGIN_PACKAGE=$(call package,out/csvfs-proxmox_*.deb) \
		CSV_PLUGIN_PACKAGE_BEFORE=$(call package,$(OLD)/csvfs-proxmox_*.deb) \
		CSV_RPM=$(call package,out/csvfs-[0-9]*.rpm) CSV_PACKAGE_BEFORE=$(call package,$(OLD)/csvfs.deb) \
		$(CARGO_TEST) $(RELEASE) --test hosts -- --nocapture

# Every trouble under load, on both file systems, CSV_TEST_SECONDS each.
test-trouble: lab-deps test-build
	@scripts/deps.sh unit
	$(CARGO_TEST) $(PACKAGES) --test lab -- coherence:: --ignored --nocapture --test-threads=1

test-pages: lab-deps build
	@scripts/deps.sh unit pages
	env -u CSV_TEST_TROUBLE $(LAB_TEST) pages::soak
	CSV_TEST_TROUBLE=$${CSV_TEST_TROUBLE:-all} $(LAB_TEST) pages::soak
	CSV_TEST_FULL=1 $(CARGO_TEST) $(RELEASE) --test lab -- --nocapture --test-threads=1 databases::
	@$(MAKE) --no-print-directory test-pages-guest

GUEST_MINUTES ?= 20

test-pages-guest: lab-deps build
	@scripts/deps.sh unit
	CSV_GUEST_TIMEOUT_S=$$((600 * $(GUEST_MINUTES) + 1800)) $(SUDO) scripts/run-in-guest.sh tests/pages-in-guest.sh \
		"$$($(CARGO) test $(RELEASE) --test lab --no-run --message-format json | jq -r 'select(.target.name == "lab").executable // empty')" \
		$(GUEST_MINUTES) $(foreach name,CSV_SEED CSV_TEST_PROGRAMS,$(if $($(name)),$(name)=$($(name))))

# Reports SKIPPED without Proxmox's storage layer, which Debian does not package.
test-proxmox: lab-deps build
	@$(SUDO) prove --directives tests/proxmox/lab.t tests/proxmox/cluster.t

FUZZ_SECONDS ?= 60

fuzz:
	@scripts/deps.sh build fuzz
	@fuzz/run $(FUZZ_SECONDS)
