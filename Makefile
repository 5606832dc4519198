# Main jobs: `make lab` (a cluster on this machine, a virtual machine on it, a short benchmark) and `make test`.
# Each installs what it needs by itself (scripts/deps.sh; Debian). Labs need root; cargo is run by whoever calls make.

SHELL := /bin/bash
export PATH := $(PATH):$(HOME)/.cargo/bin
CARGO ?= cargo
CSVCTL := target/release/csvctl
CSV_BENCH := target/release/csv-bench
# What is missing although scripts/deps.sh has run fails tests, which skip themselves else.
export CSV_TEST_INSTALLED := 1
# Labs are made of namespaces, mounts and loop devices.
SUDO := $(if $(filter 0,$(shell id -u)),,sudo -E env PATH=$(PATH))

.PHONY: help build console install deb rpm test-hosts lab lab-down vm-demo bench bench-peers bench-guests man test test-build test-suites check-behind test-unit test-e2e test-vm test-trouble test-upgrade fuzz check deps

help:
	@echo "make lab        cluster of three nodes, a VM booted on two of them, short benchmark; the lab and its console stay up"
	@echo "make lab-down   removes the lab"
	@echo "make test       everything: format, lints, documentation, unit and end-to-end tests"
	@echo "make test-unit  unit tests only"
	@echo "make test-vm    a cluster of three virtual machines with a SCSI disk between them, and its faults (10 minutes)"
	@echo "make test-hosts three real hosts (Debian, systemd, multipath, libvirt), set up as docs/quick-start.md says (90 minutes without KVM)"
	@echo "make test-trouble  a volume in every trouble under load (CSV_TEST_SECONDS, half an hour each on ext4 and XFS)"
	@echo "make test-upgrade  a cluster of an earlier release (UPGRADE_FROM) gets this one node by node; builds that one too"
	@echo "make fuzz       nonsense to everything that listens, FUZZ_SECONDS (60)"
	@echo "make check      format, lints and documentation only"
	@echo "make bench      full benchmark, report in out/bench.html"
	@echo "make bench-peers  bench-guests, and the same jobs on GlusterFS and ext4 too; report in out/bench-peers.html"
	@echo "make bench-guests  attached disks and OCFS2, in virtual machines"
	@echo "make build      release build of all programs, and the console"
	@echo "make console    the console alone, in target/console"
	@echo "make man        manual pages of csvctl, in out/man"
	@echo "make deb        Debian package, in out/; make rpm the same for others"
	@echo "make install    programs, units and documents below DESTDIR, for packages"

deps:
	@scripts/deps.sh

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
	$(CARGO) build --release --workspace --exclude csv-fuzz --bins

# What a node runs.
PROGRAMS := csvd csvfs csv-smbc csv-rhs csv-web csv-pam csvctl

# Programs that only csvd and csvctl start are not for people's PATH; all find each other by their directory.
PREFIX ?= /usr
LIBEXECDIR ?= $(PREFIX)/libexec/csvfs
UNITDIR ?= $(PREFIX)/lib/systemd/system
DOCDIR ?= $(PREFIX)/share/doc/csvfs
# Where Proxmox VE looks for storages of others.
PERLDIR ?= $(PREFIX)/share/perl5
# Cockpit finds the console here, and csv-web by ../../share from its own directory.
CONSOLEDIR := $(PREFIX)/share/cockpit/csvfs
# Whose names PAM's common rules have: debian or redhat.
PAM_STYLE ?= $(if $(wildcard /etc/pam.d/common-auth),debian,redhat)
install:
	install -d $(addprefix $(DESTDIR),$(PREFIX)/bin $(LIBEXECDIR) $(UNITDIR)/ClusterStorage-.mount.d $(DOCDIR) /etc/csv \
		/etc/multipath/conf.d /etc/pam.d $(PREFIX)/lib/sysusers.d $(CONSOLEDIR) $(PREFIX)/share/csvfs \
		$(PREFIX)/lib/udev/rules.d $(PREFIX)/share/man/man1 $(PREFIX)/share/bash-completion/completions \
		$(PERLDIR)/PVE/Storage/Custom)
	install -m 755 $(addprefix target/release/,$(PROGRAMS)) $(DESTDIR)$(LIBEXECDIR)
	ln -sf $(LIBEXECDIR)/csvctl $(DESTDIR)$(PREFIX)/bin/csvctl
	install -m 644 packaging/*.service $(DESTDIR)$(UNITDIR)
	install -m 644 packaging/ClusterStorage-.mount.d/csvfs.conf $(DESTDIR)$(UNITDIR)/ClusterStorage-.mount.d
	install -m 644 packaging/*.rules $(DESTDIR)$(PREFIX)/lib/udev/rules.d
	install -D -m 644 packaging/needrestart.conf $(DESTDIR)/etc/needrestart/conf.d/csvfs.conf
	install -m 644 packaging/multipath.conf $(DESTDIR)/etc/multipath/conf.d/csvfs.conf
	install -m 644 packaging/proxmox/CsvfsPlugin.pm $(DESTDIR)$(PERLDIR)/PVE/Storage/Custom
	test -e $(DESTDIR)/etc/csv/csv.toml || install -m 644 packaging/csv.toml $(DESTDIR)/etc/csv
	test -e $(DESTDIR)/etc/pam.d/csvfs || install -m 644 packaging/pam.$(PAM_STYLE) $(DESTDIR)/etc/pam.d/csvfs
	install -m 644 packaging/sysusers.conf $(DESTDIR)$(PREFIX)/lib/sysusers.d/csvfs.conf
	cp -r target/console/. $(DESTDIR)$(CONSOLEDIR)
	chmod -R u=rwX,go=rX $(DESTDIR)$(CONSOLEDIR)
	install -m 644 packaging/monitoring/alerts.yml packaging/monitoring/dashboard.json packaging/ansible/cluster.yml \
		$(DESTDIR)$(PREFIX)/share/csvfs
	install -m 644 README.md CHANGELOG.md docs/*.md docs/openapi.json $(DESTDIR)$(DOCDIR)
	target/release/csvctl man $(DESTDIR)$(PREFIX)/share/man/man1
	target/release/csvctl completions bash > $(DESTDIR)$(PREFIX)/share/bash-completion/completions/csvctl

deb: build
	@scripts/package.sh deb

rpm: build
	@scripts/package.sh rpm

lab: build
	@if $(SUDO) $(CSVCTL) lab list --json | grep -q '"name": *"lab"'; then \
		echo "removing the lab of an earlier run"; $(SUDO) $(CSVCTL) lab down --name lab; \
	fi
	@$(SUDO) $(CSVCTL) lab up
	@$(SUDO) scripts/vm-demo.sh --lab lab n1 n3
	@$(SUDO) $(CSVCTL) --lab lab volume state
	@$(SUDO) $(CSV_BENCH) --lab lab --quick
	@echo "the lab is still up: try '$(CSVCTL) lab exec n1 -- bash'; 'make lab-down' removes it"
	@$(SUDO) $(CSVCTL) --lab lab lab console

lab-down:
	@$(SUDO) $(CSVCTL) lab down --name lab

vm-demo: build
	@$(SUDO) scripts/vm-demo.sh

# The benchmark clones this repository, where it is one.
CLONED := $(if $(wildcard .git),--repository .)

bench: build
	@mkdir -p out
	@$(SUDO) $(CSV_BENCH) $(CLONED) --html out/bench.html --out out/bench.json

bench-peers: bench-guests
	@$(SUDO) scripts/with-glusterfs.sh $(CSV_BENCH) $(CLONED) --modes coordinator,direct,glusterfs,local \
		--html out/bench-peers.html --out out/bench-peers.json --guests out/bench-guests.json

bench-guests: build
	@scripts/deps.sh guests peers
	@mkdir -p out && echo {} > out/bench-guests.json
	CSV_BENCH_OUT=$(CURDIR)/out/bench-guests.json $(SUDO) $(CARGO) test --release --workspace --test guests -- --ignored --nocapture speed

man: build
	@$(CSVCTL) man out/man

check: deps $(CONSOLE_MODULES)
	npm --prefix console run check
	$(CARGO) fmt --all --check
	$(CARGO) clippy --workspace --all-targets -- -D warnings
	RUSTDOCFLAGS="-D warnings" $(CARGO) doc --workspace --no-deps
	@if $(CARGO) deny --version >/dev/null 2>&1; then $(CARGO) deny check; \
	else echo "check: licences, sources and advisories were not looked at (cargo install cargo-deny)"; fi

# One build for unit tests, suites, and the programs that the suites run. Always of the whole workspace: a part of it would select
# other features of the libraries, and build them again.
test-build: deps console
	@scripts/deps.sh tests
	$(CARGO) build --workspace --all-targets
	@if $(HAVE_NEXTEST); then $(CARGO) metadata --format-version 1 > target/metadata.json && \
		$(CARGO) nextest list --workspace --list-type binaries-only --message-format json > target/binaries.json; fi

# nextest runs tests side by side and names the one that hangs; cargo alone does as well, one after the other. It is told what was
# built, since to ask cargo would mean to wait for the lints beside it.
NEXTEST := $(CARGO) nextest run --no-fail-fast --cargo-metadata target/metadata.json --binaries-metadata target/binaries.json
HAVE_NEXTEST = $(CARGO) nextest --version >/dev/null 2>&1

test-unit: test-build
	@if $(HAVE_NEXTEST); then $(NEXTEST) -E 'not (package(csv-tests) & kind(test))'; \
	else $(CARGO) test --workspace --exclude csv-tests --lib --bins --tests --no-fail-fast; fi
	tests/proxmox/run

# The suites with real daemons in labs. CSV_TEST_FULL=1 runs the long ones whole.
test-e2e: test-build
	@if $(HAVE_NEXTEST); then $(SUDO) $(NEXTEST) --test-threads $$((3 * $$(nproc))) -E 'package(csv-tests) & kind(test)'; \
	else $(SUDO) $(CARGO) test -p csv-tests --no-fail-fast -- --test-threads=1; fi

# Three nodes and a storage as virtual machines; needs no KVM. Not part of `test`. Says so where it cannot run.
test-vm: build
	@scripts/deps.sh guests || echo "test-vm: what the guests need cannot be installed here"
	$(CARGO) build --release --workspace --example pr
	$(SUDO) $(CARGO) test --release --workspace --test guests -- --nocapture --test-threads=1

# Debian with systemd, multipath and libvirt, set up by the commands of docs/quick-start.md.
test-hosts: deb rpm test-build
	@scripts/deps.sh guests hosts || echo "test-hosts: what the hosts need cannot be installed here"
	CSV_PACKAGE=$(CURDIR)/$$(ls out/csvfs_*.deb | tail -n 1) CSV_RPM=$(CURDIR)/$$(ls out/csvfs-*.rpm | tail -n 1) $(SUDO) \
		$(CARGO) test --workspace --test hosts -- --nocapture --test-threads=1

# The last commit before feature level 3, and the programs built from it.
UPGRADE_FROM ?= 7fcfdc8
OLD := $(CURDIR)/target/upgrade/$(UPGRADE_FROM)

test-upgrade: test-build
	@mkdir -p $(OLD)/src && git archive $(UPGRADE_FROM) | tar -x -C $(OLD)/src
	cd $(OLD)/src && CARGO_TARGET_DIR=$(OLD) $(CARGO) build --workspace --bins
	CSV_TEST_OLD_CSVCTL=$(OLD)/debug/csvctl $(SUDO) $(CARGO) test --workspace --test lab -- upgrade:: --ignored --nocapture

# Every trouble under load, on both file systems, CSV_TEST_SECONDS each.
test-trouble: test-build
	$(SUDO) $(CARGO) test --workspace --test lab -- coherence:: --ignored --nocapture --test-threads=1

FUZZ_SECONDS ?= 60

fuzz: deps
	@fuzz/run $(FUZZ_SECONDS)

# Lints, documentation and fuzzing are content with what the suites leave of the processors.
test: test-build
	@$(MAKE) --no-print-directory -j2 check-behind test-suites

check-behind:
	@CARGO_TERM_QUIET=true nice -n 19 $(MAKE) --no-print-directory check fuzz

test-suites:
	@$(MAKE) --no-print-directory --assume-old=test-build test-unit
	@$(MAKE) --no-print-directory --assume-old=test-build test-e2e
