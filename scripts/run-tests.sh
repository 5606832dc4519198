#!/bin/bash
# Runs checks and tests for the Makefile, and ends with a summary in which every step is ok, FAILED or SKIPPED.
#
#   scripts/run-tests.sh [format] [lint] [unit] [quick] [long] [fuzz]
#
# quick and long are the two halves of the lab tests. With long, the steps that only need CPU time (lints, simulation,
# fuzzing) run in the background at the lowest priority, because lab tests spend much of their time waiting.
# shellcheck disable=SC2317,SC2329  # step() calls most functions by name.
set -uo pipefail
cd "$(dirname "$0")/.." || exit

# The lab tests of the quick suite: each test whose name contains one of these. All others are in the long suite.
QUICK_TESTS=(
    coherence::xfs
    failover::appends_under_way_outlive_the_power_cut
    failover::coordinator_crashes
    handover::programs_outlive_a_csvfs_that_is_killed
    locks::locks_between_nodes
    path_failover::fio_verifies_through_failing_and_healing_paths
    shared_lab::
    vms::machines_of_a_crashed_node_run_again
)
# The exit status of a step that cannot run. See skip().
readonly SKIP=77

cargo=${CARGO:-cargo}
read -ra as_root <<<"${SUDO:-}"
parts=" $* "
wants() { [[ $parts == *" $1 "* ]]; }

# The background steps run in a second instance of this script, which is given the first one's directory.
if wants background; then
    work=$BACKGROUND_WORK
else
    work=$(mktemp -d)
    background=
    trap '[[ -z $background ]] || kill -- "-$background" 2>/dev/null; rm -rf "$work"' EXIT
    trap 'exit 130' INT TERM
fi

# step NAME COMMAND...: runs the command and adds its result to the summary.
step() {
    local name=$1 began=$SECONDS status result reason=
    shift
    echo "== $name"
    "$@"
    status=$?
    case $status in
        0) result=ok ;;
        "$SKIP") result=SKIPPED reason="  $(<"$work/reason.$BASHPID")" ;;
        *) result=FAILED ;;
    esac
    printf '%-8s %-28s %5d s%s\n' "$result" "$name" $((SECONDS - began)) "$reason" >>"$work/summary"
    [[ $result != FAILED ]]
}

skip() {
    local file=$work/reason.$BASHPID
    echo "$*" >"$file"
    return "$SKIP"
}

# Repeats each failed lab test with its error, because the summary is often all that is read of a long log.
repeat_failures() {
    [[ -s $work/lab ]] || return 0
    awk '/^ +Summary \[/ { exit }
        /^ +(FAIL|TIMEOUT|SIG[A-Z]+) \[/ { print; left = 0 }
        /^ +(FAILED|ERROR) [a-z]+\/test_/ { print substr($0, 1, 400) }
        /^ +(Error: |thread .* panicked at )/ { left = 8 }
        /^ +([Ss]tack backtrace|PASS \[|SLOW \[)/ { left = 0 }
        left > 0 && NF { print substr($0, 1, 400); left-- }' "$work/lab"
}

finish() {
    repeat_failures
    printf '\nSummary (%d min %d s)\n' $((SECONDS / 60)) $((SECONDS % 60))
    cat "$work/summary"
    if grep -q '^FAILED' "$work/summary"; then exit 1; fi
    exit 0
}

# with TOOL COMMAND...: runs the command if the tool is installed.
with() {
    command -v "$1" >/dev/null || { skip "${1##*/} is not installed; run scripts/deps.sh checks"; return; }
    "${@:2}"
}

# Prints the project's files, except for those that scripts/lint-exempt.txt lists.
new_files() {
    find . \( -name .git -o -name node_modules -o -path ./target -o -path ./out -o -path ./debian/csvfs -o -path ./debian/csvfs-proxmox \
        -o -path ./debian/.debhelper \) -prune -o -type f -printf '%P\n' | grep -vxFf scripts/lint-exempt.txt | sort
}

# new_scripts EXTENSION INTERPRETER: the new files with that extension, or with no extension and that interpreter.
new_scripts() {
    local file
    while IFS= read -r file; do
        if [[ $file == *.$1 ]] || { [[ ${file##*/} != *.* ]] && head -n 1 "$file" | grep -qaE "^#!.*\b$2\b"; }; then
            echo "$file"
        fi
    done < <(new_files)
}

each() { xargs --delimiter='\n' --no-run-if-empty "$@"; }

linters=target/tools/linters/bin
lint_shell() { new_scripts sh '(ba)?sh' | each shellcheck; }
lint_python() { new_scripts py 'python3?' | each "$linters/ruff" check --no-cache; }
type_check_python() {
    new_scripts py 'python3?' | sed -E '\,(^|/)tests/,d' | each "$linters/mypy" --strict --scripts-are-modules --cache-dir target/mypy
}
lint_console() {
    new_files | sed -nE 's,^console/(.*\.(m?js|tsx?))$,\1,p' | (cd console && each node_modules/.bin/eslint --max-warnings 0)
}

check_advisories() {
    timeout 120 "$cargo" deny fetch db || { skip "the RustSec advisory database could not be fetched"; return; }
    "$cargo" deny check advisories
}

check_format() {
    "$cargo" fmt --all --check && npm --prefix console run --silent check-format
}

lint() {
    step "shellcheck (new files)" with shellcheck lint_shell
    step "ruff (new files)" with "$linters/ruff" lint_python
    step "mypy (new files)" with "$linters/mypy" type_check_python
    step "eslint (new files)" lint_console
    step "documentation links" make --no-print-directory check-links
    step "console types" npm --prefix console run --silent check
    step "clippy" "$cargo" clippy --workspace --all-targets -- -D warnings
    step "rustdoc" env RUSTDOCFLAGS="-D warnings" "$cargo" doc --workspace --no-deps
    step "licences, bans, sources" with cargo-deny "$cargo" deny check licenses bans sources
    step "security advisories" with cargo-deny check_advisories
}

has_nextest() { "$cargo" nextest --version >/dev/null 2>&1; }

# nextest gets a list of what was built, because asking cargo would wait for the lints in the background.
nextest=("$cargo" nextest run --no-fail-fast --cargo-metadata target/metadata.json --binaries-metadata target/binaries.json)

build() {
    make --no-print-directory test-build || return
    has_nextest || return 0
    "$cargo" metadata --format-version 1 >target/metadata.json &&
        "$cargo" nextest list --workspace --list-type binaries-only --message-format json >target/binaries.json
}

unit_tests() {
    if has_nextest; then
        "${nextest[@]}" -E 'not (package(csv-sim) | package(csv-tests) & kind(test))'
    else
        "$cargo" test --workspace --exclude csv-tests --exclude csv-sim --lib --bins --tests --no-fail-fast &&
            "$cargo" test --package csv-tests --lib
    fi
}

simulation() {
    if has_nextest; then "${nextest[@]}" -E 'package(csv-sim)'; else "$cargo" test --package csv-sim --no-fail-fast; fi
}

# The arguments are filters, as `cargo test` takes them.
lab_tests() {
    if has_nextest; then
        "${as_root[@]}" "${nextest[@]}" --test-threads $((3 * $(nproc))) -E 'package(csv-tests) & kind(test)' -- "$@" 2>&1 |
            tee "$work/lab"
    else
        "${as_root[@]}" "$cargo" test --workspace --test lab --no-fail-fast -- --test-threads=1 "$@"
    fi
}

cpu_bound_steps() {
    if wants lint && wants long; then lint; fi
    if wants unit; then step "simulation" simulation; fi
    if wants fuzz; then step "fuzzers" fuzz/run "${FUZZ_SECONDS:-60}"; fi
}

if wants background; then
    # With autogroup scheduling, a process's priority counts only within its session, and each lab daemon has its own.
    [[ ! -e /proc/self/autogroup ]] || echo 19 >/proc/self/autogroup
    CARGO_TERM_QUIET=true cpu_bound_steps
    exit 0
fi

if wants format; then step "format" check_format || finish; fi
if wants lint; then
    step "install linters" scripts/deps.sh checks
    wants long || lint
fi
if wants unit || wants quick || wants long; then step "build" build || finish; fi

if wants long; then
    BACKGROUND_WORK=$work setsid chrt --idle 0 scripts/run-tests.sh background "$@" </dev/null >"$work/background" 2>&1 &
    background=$!
else
    cpu_bound_steps
fi

if wants unit; then
    step "unit tests" unit_tests
    step "Proxmox VE plugin" tests/proxmox/run
fi
if wants quick && wants long; then
    read -ra chosen <<<"${TESTS:-}"
    step "lab tests (quick and long)" lab_tests "${chosen[@]}"
elif wants quick; then
    step "lab tests (quick)" lab_tests "${QUICK_TESTS[@]}"
elif wants long; then
    skipped=()
    for name in "${QUICK_TESTS[@]}"; do skipped+=(--skip "$name"); done
    step "lab tests (long)" lab_tests "${skipped[@]}"
fi

if [[ -n $background ]]; then
    step "wait for background steps" wait "$background"
    background=
    cat "$work/background"
fi
finish
