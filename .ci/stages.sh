# shellcheck shell=bash
# What `.ci/run` and `.ci/full` share: timed stages, background jobs, and the tools and chaos tests that both use.
# A failing stage ends the run; a failing background stage does so after the next stage.
set -euo pipefail
cd "$(dirname "$0")/.."
export CARGO_TERM_COLOR=never CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=none

logs=$(mktemp -d)
touch "$logs/minutes"
# Process groups of the background jobs, in start order; the output of the nth is in "$logs/n".
job_pids=() started=0
finish() {
  local job
  # The output of unfinished jobs is left out, so that a failure's own output comes last.
  for job in "${!job_pids[@]}"; do
    kill -- "-${job_pids[job]}" 2>/dev/null || true
  done
  printf '\n%-56s %8s\n' stage minutes
  cat "$logs/minutes"
  minutes 'the whole run' "$SECONDS"
  rm -rf "$logs"
}
trap finish EXIT

minutes() {
  printf '%-56s %6d.%d\n' "$1" $(($2 / 60)) $(($2 % 60 / 6))
}

stage() {
  local name=$1 start=$SECONDS
  shift
  printf '\n== %s\n' "$name"
  local status=0
  "$@" || status=$?
  minutes "$name" $((SECONDS - start)) >>"$logs/minutes"
  if [ "$status" -ne 0 ]; then
    printf 'stage failed: %s (exit %d)\n' "$name" "$status"
    exit "$status"
  fi
  reap_jobs
}

# Starts a background job with the given niceness, in its own process group.
background() {
  local job=$((started++))
  set -m
  { job_pids=(); renice -n "$1" -p "$BASHPID" >/dev/null || true; "${@:2}"; } >"$logs/$job" 2>&1 &
  job_pids[job]=$!
  set +m
}

# Prints the output of the jobs that have finished, or with `all` waits for each. A failed job ends the run.
reap_jobs() {
  local job status
  for job in "${!job_pids[@]}"; do
    if [ "${1:-}" != all ] && kill -0 "${job_pids[job]}" 2>/dev/null; then continue; fi
    status=0
    wait "${job_pids[job]}" || status=$?
    cat "$logs/$job"
    [ "$status" -eq 0 ] || exit "$status"
    unset 'job_pids[job]'
  done
}

need_toolchain() {
  command -v cargo >/dev/null || { echo 'cargo is missing: install Rust (rustup, stable toolchain)'; return 1; }
  command -v cc >/dev/null || { echo 'a C compiler (cc) is missing: install gcc or clang'; return 1; }
  cargo --version
  df -h . | awk 'NR == 2 { print "free disk space: " $4 "" }'
  rustfmt --version >/dev/null 2>&1 || rustup component add rustfmt
  cargo clippy --version >/dev/null 2>&1 || rustup component add clippy
}

# Arguments: a command, and the Debian package that has it. Packages are installed only where `CI` is set, so a
# developer's machine stays as it is.
need_command() {
  if ! command -v "$1" >/dev/null && [ -n "${CI:-}" ]; then
    { [ -e "$logs/apt" ] || timeout 120 apt-get update -qq; } >"$logs/apt" 2>&1 || true
    DEBIAN_FRONTEND=noninteractive timeout 600 apt-get install -qq -y --no-install-recommends "$2" >>"$logs/apt" 2>&1 ||
      tail -n 20 "$logs/apt"
  fi
  command -v "$1" >/dev/null || { echo "$1 is missing: install the package $2"; return 1; }
}

# Installs the tools for faults, terminal tests and the Kafka guide, if possible, then probes which faults this machine
# supports. Some need root, loop devices or namespaces, which many containers deny; those are reported as NOT REQUIRED
# HERE and skipped. If a probe succeeds and its fault is not injected later, the run fails.
need_faults() {
  clock() { [ "$(faketime '2001-02-03 12:00:00' date +%Y)" = 2001 ]; }
  # Packages are installed only where `CI` is set: a developer's machine stays as it is.
  if [ -n "${CI:-}" ] && [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null && ! { command -v ip && command -v nft && command -v script && command -v kcat && command -v curl && clock; } >/dev/null 2>&1; then
    timeout 120 sh -c 'apt-get update -qq && apt-get install -qq -y --no-install-recommends iproute2 nftables faketime bsdutils kcat curl' >/dev/null 2>&1 ||
      echo 'could not install iproute2, nftables, faketime, bsdutils, kcat and curl: continuing without them'
  fi
  required=
  local tried
  tried=$(mktemp -d)
  require() {
    local what=$1 why=$2
    shift 2
    if "$@" >/dev/null 2>&1; then required+=${required:+,}$what; else echo "NOT REQUIRED HERE: $what; $why"; fi
  }
  require power-loss,fsync-error,disk-full 'loop devices cannot be mounted' sh -c \
    "truncate -s 16M $tried/disk && mkfs.ext4 -q $tried/disk && mkdir $tried/at && mount -o loop $tried/disk $tried/at && umount $tried/at"
  require netns 'no network namespaces with bridges and nftables' unshare --net sh -c \
    'ip link add b0 type bridge && ip link add v0 type veth peer name v1 && nft add table bridge t'
  require terminal 'no `script` of util-linux: progress output on a terminal is not tested' script -qec true /dev/null
  require clock 'faketime has no effect' clock
  rm -rf "$tried"
  echo "required: ${required:-nothing}"
}

# The directory of the programs under test; `.ci/full` changes it.
programs=target/debug

chaos() {
  timeout --foreground 1800 "$programs/highwater-chaos" "$@"
}

# Runs a scenario on real nodes. Arguments: its name, minutes, and the capabilities that it must use if they are available.
# The nodes' internal events are checked together with the clients' history.
real_nodes() {
  local scenario=$1 minutes=$2 must='' what
  for what in "${@:3}"; do
    if [[ ",$required," == *",$what,"* ]]; then must+=${must:+,}$what; fi
  done
  chaos run "chaos/scenarios/$scenario.toml" --node-events --minutes "$minutes" --html "target/chaos-$scenario.html" ${must:+--require "$must"}
}
