#!/bin/bash
# Runs checks and tests for the Makefile, and ends with a summary in which every step is ok, FAILED or SKIPPED.
#
#   scripts/run-tests.sh [lint] [rustdoc] [package] [unit] [quick] [long] [repeats]
#
# quick, long and repeats select lab tests; long includes quick. These spend much of their time waiting. So with long they run first,
# and the steps that only need CPU time (building the unit tests, lints, simulation) run beside them at the lowest priority.
# shellcheck disable=SC2317,SC2329  # step() calls most functions by name.
set -uo pipefail
cd "$(dirname "$0")/.." || exit

# The exit status of scripts/check-host.sh if no lab can run.
readonly NO_LAB=3
# The exit status of a step that cannot run. See skip().
readonly SKIP=77

cargo=${CARGO:-cargo}
as_root=()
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

# step NAME COMMAND...: runs the command and adds its result to the summary. The command may write a remark to $report,
# followed by lines of details.
step() {
    local name=$1 began=$SECONDS status result report=$work/report.$BASHPID
    shift
    echo "== $name"
    : >"$report"
    "$@"
    status=$?
    case $status in
        0) result=ok ;;
        "$SKIP") result=SKIPPED ;;
        *) result=FAILED ;;
    esac
    printf '%-8s %-28s %5d s  %s\n' "$result" "$name" $((SECONDS - began)) "$(head -n 1 "$report")" >>"$work/summary"
    tail -n +2 "$report" >>"$work/details"
    [[ $result != FAILED ]]
}

skip() {
    echo "$*" >"$report"
    return "$SKIP"
}

finish() {
    cat "$work/details"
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
lint_shell() { new_scripts sh '(ba)?sh' | each shellcheck --external-sources; }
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
    step "format" check_format
    step "shellcheck (new files)" with shellcheck lint_shell
    step "ruff (new files)" with "$linters/ruff" lint_python
    step "mypy (new files)" with "$linters/mypy" type_check_python
    step "eslint (new files)" lint_console
    step "documentation links" make --no-print-directory check-links
    step "console types" npm --prefix console run --silent check
    # The variable spares the compilation of libFuzzer, which a check does not link.
    step "clippy" env CUSTOM_LIBFUZZER_PATH=/dev/null "$cargo" clippy --workspace --all-targets -- -D warnings
    # These have `test = false`, so --all-targets omits them, even if they are named beside it.
    step "clippy (guests, hosts)" env CUSTOM_LIBFUZZER_PATH=/dev/null "$cargo" clippy --workspace --test guests --test hosts -- -D warnings
    step "licences, bans, sources" with cargo-deny "$cargo" deny check licenses bans sources
    step "security advisories" with cargo-deny check_advisories
}

# With clippy's wrapper and arguments, and the features of its targets (hence --examples), this reuses what clippy has compiled.
check_rustdoc() {
    RUSTC_WORKSPACE_WRAPPER=$(rustc --print sysroot)/bin/clippy-driver CLIPPY_ARGS=-D__CLIPPY_HACKERY__warnings__CLIPPY_HACKERY__ \
        CUSTOM_LIBFUZZER_PATH=/dev/null RUSTDOCFLAGS="-D warnings" "$cargo" doc --workspace --no-deps --keep-going --lib --bins --examples
}

# nextest gets a list of what was built, because asking cargo would wait for the lints in the background.
nextest=("$cargo" nextest run --no-fail-fast --color never --final-status-level none
    --cargo-metadata target/metadata.json --binaries-metadata target/binaries.json)

# list_tests SELECTION: builds these test targets, and replaces the list.
list_tests() {
    "$cargo" nextest list --workspace --exclude csv-fuzz "$1" --list-type binaries-only --message-format json >target/binaries.new &&
        mv target/binaries.new target/binaries.json
}

# run_tests PROFILE [OPTION...]: the profiles are in .config/nextest.toml.
run_tests() {
    scripts/report-tests.py "$report" "${as_root[@]}" "${nextest[@]}" --profile "$@" || return
    ! grep -q '^0 passed' "$report" || return "$SKIP"
}

proxmox_plugin() {
    tests/proxmox/run --directives | tee "$work/proxmox" || return
    sed -nE 's/.*(# skip|skipped:) (.*)/parts were skipped: \2/ip' "$work/proxmox" | sort -u >"$report"
}

lab_tests() {
    local chosen suite=(long)
    if wants repeats && wants long; then
        suite+=(--ignore-default-filter -E 'package(csv-tests) & kind(test)')
    elif wants repeats; then
        suite+=(--ignore-default-filter -E 'package(csv-tests) & kind(test) - default()')
    elif ! wants long; then
        suite=(quick)
    fi
    read -ra chosen <<<"${TESTS:-}"
    run_tests "${suite[@]}" --test-threads $((6 * $(nproc))) -- "${chosen[@]}"
}

check_host() {
    scripts/check-host.sh 15 2>&1 | tee "$work/host"
    case $? in
        0) read -ra as_root <<<"${SUDO:-}" ;;
        "$NO_LAB")
            [[ -z ${CSV_TEST_REQUIRE_LAB:-} ]] || return 1
            CSV_TEST_NO_LAB=$(sed -n '/^check-host: /{s///p;q}' "$work/host")
            export CSV_TEST_NO_LAB
            skip "no lab can run: $CSV_TEST_NO_LAB"
            ;;
        *) return 1 ;;
    esac
}

install_tools() {
    local groups=(build)
    if wants lint; then groups+=(checks); fi
    if wants package; then groups+=(deb); fi
    if has_tests; then groups+=(unit); fi
    if wants long || wants repeats; then groups+=(long); fi
    # Without root, tests skip themselves for what cannot be installed.
    scripts/deps.sh "${groups[@]}" || { [[ -n ${CSV_TEST_NO_LAB:-} ]] && scripts/deps.sh build runner; }
}

install_checks() { make --no-print-directory --silent console/node_modules/.package-lock.json && install_tools; }

# An installation mostly waits for the network and the disk, so the compiler runs beside it.
build_and_install() {
    local status=0 selection=--tests
    if wants long; then selection=--test=lab; fi
    # The shell would make a background job ignore Ctrl-C.
    env --default-signal=INT make --no-print-directory test-programs TEST_SELECTION="$selection" &
    make --no-print-directory console && install_tools || status=1
    wait $! && ((status == 0)) && "$cargo" metadata --format-version 1 >target/metadata.json && list_tests "$selection"
}

has_lab_tests() { wants quick || wants long || wants repeats; }
has_tests() { wants unit || has_lab_tests; }

unit_tests() {
    step "unit tests" run_tests unit --test-threads $(($(nproc) + 1))
    step "Proxmox VE plugin" proxmox_plugin
    step "build scripts" python3 -B -m unittest discover --start-directory tests/scripts
}

await_background_build() {
    until [[ -e $work/built ]]; do
        kill -0 "$background" || return
        sleep 1
    done
}

cpu_bound_steps() {
    if wants lint && wants long; then lint; fi
    if wants rustdoc; then step "rustdoc" check_rustdoc; fi
    if wants package; then step "package" with lintian scripts/package.sh check target/debug; fi
    if wants unit; then step "simulation" run_tests simulation; fi
    if wants repeats && [[ -z ${TESTS:-} ]]; then step "simulation with known bugs" run_tests known-bugs; fi
}

if wants background; then
    # With autogroup scheduling, a process's priority counts only within its session, and each lab daemon has its own.
    [[ ! -e /proc/self/autogroup ]] || echo 19 >/proc/self/autogroup
    export CARGO_TERM_QUIET=true
    if wants unit || wants repeats; then step "build the other tests" list_tests --tests; fi
    touch "$work/built"
    cpu_bound_steps
    exit 0
fi

if has_tests; then step "host" check_host || finish; fi
step "install for the build" make --no-print-directory --silent deps || finish
if has_tests; then step "build and install" build_and_install; else step "install" install_checks; fi || finish
if wants lint && ! wants long; then lint; fi

if wants long; then
    BACKGROUND_WORK=$work setsid chrt --idle 0 scripts/run-tests.sh background "$@" </dev/null >"$work/background" 2>&1 &
    background=$!
    step "lab tests" lab_tests
    step "wait for background build" await_background_build
    if wants unit; then unit_tests; fi
else
    cpu_bound_steps
    if wants unit; then unit_tests; fi
    if has_lab_tests; then step "lab tests" lab_tests; fi
fi
if wants repeats && [[ -z ${TESTS:-} ]]; then
    CSV_TEST_FULL=1 step "more rounds" run_tests more-rounds
fi

if [[ -n $background ]]; then
    step "wait for background steps" wait "$background"
    background=
    cat "$work/background"
fi
finish
