#!/bin/bash
# Runs make targets one after the other, and prints a table of their results. A later run on the same sources resumes: it repeats
# only the targets that have not passed. The logs are in out/release.
#
#   scripts/test-release.sh TARGET...
set -uo pipefail

dir=out/release
sources=$({ git rev-parse 'HEAD^{tree}' && git diff --binary HEAD &&
    git ls-files -z --others --exclude-standard | xargs -0 --no-run-if-empty sha256sum; } | sha256sum) || sources="unknown $(date +%s%N)"
grep -qsxF "$sources" "$dir/sources" || rm -rf "$dir"
mkdir -p "$dir" && echo "$sources" >"$dir/sources" || exit
# test-hosts takes hours, so it records each part that has passed.
export CSV_TEST_RESULTS=$PWD/$dir

# outcome STATUS LOG: the result of a target, and what it has left out.
outcome() {
    local skips failures
    # To `cargo test`, a test that csv_test_support has ended is a failure.
    skips=$(grep -a -A1 "^thread .* panicked at " "$2" | grep -ac '^SKIPPED: ')
    failures=$(awk '/^test result: / { count += $6 } END { print count + 0 }' "$2")
    if grep -qaE '^SKIPPED +host |lab-deps] Error 3$' "$2" && ! grep -qa '^FAILED' "$2"; then
        echo "skipped no lab can run; see $2"
    elif (($1 != 0 && (skips == 0 || skips != failures))); then
        echo "FAILED see $2"
    elif (($1 != 0)) || grep -qa '^Result: NOTESTS' "$2"; then
        echo "skipped $(sed -n '/SKIPPED: /{s/.*SKIPPED: //p;q}' "$2")"
    elif grep -qaE '^(SKIPPED|[0-9]+ skipped:)| (skipped:|# skip) SKIPPED: ' "$2"; then
        echo "passed with parts skipped; see $2"
    else
        echo passed
    fi
}

# shellcheck disable=SC2317,SC2329  # The trap calls it.
table() {
    local target seconds result note
    printf '\n%-20s %-8s %8s\n' TARGET RESULT TIME
    for target; do
        read -r seconds result note 2>/dev/null <"$dir/$target.result" || seconds=0 result=skipped note="the run was interrupted"
        printf '%-20s %-8s %6d s  %s\n' "$target" "$result" "$seconds" "$note"
    done
}

targets=("$@")
trap 'table "${targets[@]}"' EXIT
trap 'exit 130' INT TERM
status=0
for target; do
    grep -qsE '^[0-9]+ passed' "$dir/$target.result" && continue
    echo "test-release: make $target writes to $dir/$target.log"
    began=$SECONDS
    make --no-print-directory "$target" >"$dir/$target.log" 2>&1
    result=$(outcome $? "$dir/$target.log")
    echo "$((SECONDS - began)) $result" >"$dir/$target.result"
    [[ $result != FAILED* ]] || status=1
done
exit "$status"
