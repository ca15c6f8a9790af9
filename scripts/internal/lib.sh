# Functions that the scripts share. A script sources this file after `set -euo pipefail`.
# shellcheck shell=bash

root="$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)"
cd "$root" || exit 2
target="${CARGO_TARGET_DIR:-target}"
[[ "$target" == /* ]] || target="$root/$target"
# shellcheck source=scripts/internal/tools.sh
source "$root/scripts/internal/tools.sh"

# Prints a line to standard error.
note() {
    printf '%s\n' "$*" >&2
}

die() {
    note "error: $*"
    exit 2
}

# An inherited list of failures would let a nested script continue and exit as if it had passed.
unset failed_steps

# The number of tests that have passed in this script's steps.
tests_passed=0

# step TITLE COMMAND…: runs the command while showing its progress, then prints its result and duration. If the
# command fails, its output is shown and the script ends. VERBOSE=1 also shows the output of a step that passed.
step() {
    local title="$1" started=$SECONDS status=0 log reporter passed summary=""
    shift
    log="$(mktemp)"

    # The reporter stops when its input closes, so it cannot outlive an interrupted script.
    exec 9> >(report_progress "$title" "$log")
    reporter=$!
    CARGO_TERM_PROGRESS_WHEN=always CARGO_TERM_PROGRESS_WIDTH=80 "$@" >"$log" 2>&1 9>&- || status=$?
    exec 9>&-
    wait "$reporter" 2>/dev/null || true

    if ((status == 0)); then
        passed="$(count_passed_tests <"$log")"
        tests_passed=$((tests_passed + passed))
        ((passed == 0)) || summary="   $passed passed"
        printf '%-54s ok      %4d s%s\n' "$title" $((SECONDS - started)) "$summary" >&2
    else
        printf '%-54s FAILED  %4d s\n' "$title" $((SECONDS - started)) >&2
    fi
    if ((status != 0)) || [[ -n "${VERBOSE:-}" ]]; then
        # Drops the progress bars, which a terminal would have overwritten.
        sed -E $'s/.*\r(.)/\\1/' "$log" >&2
    fi
    rm -f "$log"

    ((status != 0)) || return 0
    # A script that has set `failed_steps` continues, and reports them at its end.
    [[ -n "${failed_steps+set}" ]] || exit 1
    failed_steps+="${failed_steps:+; }$title"
}

# report_progress TITLE LOG: shows the elapsed time and the last line of LOG, until standard input closes.
# A terminal gets one line that is redrawn every second, and a log gets a new line every 15 seconds.
report_progress() {
    local started=$SECONDS interval=15 format='%s\n' latest
    if [[ -t 2 && "${TERM:-dumb}" != dumb ]]; then
        interval=1
        # Line wrapping is off while the line is drawn, since a wrapped line could not be erased.
        format='\r\e[K\e[?7l%s\e[?7h'
    fi

    # `read` returns more than 128 when it times out.
    while read -r -t "$interval"; (($? > 128)); do
        latest="$(tail -c 2000 "$2" | tr '\r' '\n' | awk 'NF { $1 = $1; last = $0 } END { sub(/\[[=> ]*\] /, "", last); print last }')"
        # shellcheck disable=SC2059
        printf "$format" "  $1, $((SECONDS - started)) s${latest:+: ${latest:0:100}}" >&2
    done
    ((interval != 1)) || printf '\r\e[K' >&2
}

# Adds up the summaries of nextest, cargo test, pytest, unittest, node --test and go test -v on standard input.
count_passed_tests() {
    awk '
        { gsub(/\033\[[0-9;]*m/, "") }
        /^ +Summary |^test result: |^[0-9]+ passed.* in / && match($0, /[0-9]+ passed/) { sum += substr($0, RSTART) }
        /^Ran [0-9]+ tests? in / { sum += $2 }
        /^(#|ℹ) pass [0-9]+$/ { sum += $3 }
        /^--- PASS: / { sum += 1 }
        END { print sum + 0 }'
}

need_cargo() {
    # A fresh Rust installation may not be on this shell's PATH yet.
    if ! command -v cargo >/dev/null && [[ -f "$HOME/.cargo/env" ]]; then
        # shellcheck source=/dev/null
        source "$HOME/.cargo/env"
    fi
    command -v cargo >/dev/null || die "cargo is missing; install Rust from https://rustup.rs"
    # Cryptography and the allocator are built from C.
    found cc make || die "install a C compiler and make (the Debian package build-essential)"
}

# The Cargo features that unit_tests and cluster_tests enable.
features=""

# unit_tests [FILTER…] [--skip FILTER…]: runs the tests of the crates whose names contain a filter.
unit_tests() {
    run_tests --features="$features" --tests -- "$@"
}

# cluster_tests [FILTER…] [--skip FILTER…]: runs the whole-cluster tests whose names contain a filter.
cluster_tests() {
    run_tests --features="$features" --test=cluster -- "$@"
}

# Runs tests by nextest, if it is installed. Tests wait a lot, so several run side by side.
run_tests() {
    if found cargo-nextest; then
        cargo nextest run --locked "$@"
    else
        RUST_TEST_THREADS=4 cargo test --locked --no-fail-fast "$@"
    fi
}

# build_with_node PROFILE --example NAME…: builds the node, and programs of bench/programs.
# Another choice of packages has other features, and would compile the node again.
build_with_node() {
    step "build" cargo build --locked --profile "$1" -p tidegate-node -p tidegate-bench --features jemalloc --bin tidegate "${@:2}"
}

# Builds the node as it is shipped, and provides Redis and wrk. Arguments name programs of bench/programs.
build_for_measuring() {
    need_cargo
    need redis wrk
    build_with_node dist "$@"
}
