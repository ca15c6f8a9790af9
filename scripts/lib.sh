# Functions that the scripts share. A script sources this file after `set -euo pipefail`.
# shellcheck shell=bash

root="$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)"
cd "$root" || exit 2
target="${CARGO_TARGET_DIR:-target}"
[[ "$target" == /* ]] || target="$root/$target"
# shellcheck source=scripts/tools.sh
source "$root/scripts/tools.sh"

# Prints a line to standard error.
note() {
    printf '%s\n' "$*" >&2
}

die() {
    note "error: $*"
    exit 2
}

# An inherited list of failures would let a nested script go on, and end as if it had passed.
unset failed_steps

# step TITLE COMMAND…: runs the command, and prints one line with its result and duration. If the command fails,
# its output is shown and the script ends. VERBOSE=1 also shows the output of a step that has passed.
step() {
    local title="$1" started=$SECONDS log
    shift
    printf '%-58s ' "$title" >&2
    log="$(mktemp)"
    if "$@" >"$log" 2>&1; then
        printf 'ok      %4d s\n' $((SECONDS - started)) >&2
        if [[ -n "${VERBOSE:-}" ]]; then
            cat "$log" >&2
        else
            # The summary of the test runner, which shows whether any test ran. Its "skipped" are tests of other steps.
            sed -nE 's/^( +Summary.*), [0-9]+ skipped$/\1/p; /^test result: ok. [1-9]/p' "$log" >&2
        fi
        rm -f "$log"
    else
        printf 'FAILED  %4d s\n' $((SECONDS - started)) >&2
        cat "$log" >&2
        rm -f "$log"
        # A script that has set `failed_steps` goes on, and reports them at its end.
        [[ -v failed_steps ]] || exit 1
        failed_steps+="${failed_steps:+; }$title"
    fi
}

need_cargo() {
    # A Rust that was just installed is not in the path of an older shell.
    if ! command -v cargo >/dev/null && [[ -f "$HOME/.cargo/env" ]]; then
        # shellcheck source=/dev/null
        source "$HOME/.cargo/env"
    fi
    command -v cargo >/dev/null || die "cargo is missing; install Rust from https://rustup.rs"
    # Cryptography and the allocator are built from C.
    found cc make || die "install a C compiler and make (the Debian package build-essential)"
}

# unit_tests [FILTER…] [--skip FILTER…]: runs the tests of the crates whose names contain a filter.
unit_tests() {
    run_tests --tests -- "$@"
}

# cluster_tests [FILTER…] [--skip FILTER…]: runs the whole-cluster tests whose names contain a filter.
cluster_tests() {
    run_tests --test=cluster -- "$@"
}

# Runs tests by nextest, if it is installed. Tests wait a lot, so several run side by side.
# It selects the whole workspace: a single package has other features, and would compile everything again.
run_tests() {
    if found cargo-nextest; then
        cargo nextest run --locked --workspace "$@"
    else
        RUST_TEST_THREADS=4 cargo test --locked --workspace --no-fail-fast "$@"
    fi
}

# build_with_node PROFILE --example NAME…: builds the node, and programs of bench/programs.
# Another choice of packages has other features, and would compile the node again.
build_with_node() {
    step "build" cargo build --locked --profile "$1" -p tidegate-node -p tidegate-bench --bin tidegate "${@:2}"
}

# Builds the node as it is shipped, and provides Redis and wrk. Arguments name programs of bench/programs.
build_for_measuring() {
    need_cargo
    need redis wrk
    build_with_node dist "$@"
}
