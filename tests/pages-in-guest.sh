#!/bin/bash
# Runs generated programs (tests/filesystem/pages.rs) in a lab inside the guest of scripts/run-in-guest.sh. The volume is mounted as on a real
# host. LAB_TESTS is the absolute path of the lab tests' binary. The variables, such as CSVCTL or CSV_SEED, are passed to it.
#
#   scripts/run-in-guest.sh tests/pages-in-guest.sh LAB_TESTS MINUTES [VARIABLE=VALUE...]
set -euo pipefail
lab_tests=$1 minutes=$2
shift 2

# The host's /run describes the host's own labs.
mount -t tmpfs -o mode=0755 run /run
mount -t fusectl none /sys/fs/fuse/connections
exec env CSV_TEST_EMULATED=1 CSV_TEST_DIR=/tmp/labs CSV_TEST_SECONDS=$((60 * minutes)) "$@" \
    "$lab_tests" --ignored --exact filesystem::pages::soak --nocapture
