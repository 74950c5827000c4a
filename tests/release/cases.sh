# shellcheck shell=bash
# The cases of `run`, which starts this script as process 1 of new mount, network and PID namespaces.
set -Eeuo pipefail
[ $$ = 1 ] || { echo 'start this test with tests/release/run' >&2; exit 1; }
trap 'echo "failed in line $LINENO: $BASH_COMMAND" >&2' ERR
checkout=$1 dist=$2 sysroot=$3 work=$4
config=/etc/highwater/node.toml
enabled=/etc/systemd/system/multi-user.target.wants/highwater.service

# Redirects all writes to the system's directories into the working directory.
isolate() {
  local directory
  for directory in etc usr var; do
    mkdir -p "$work/layers/$directory"/{upper,work}
    mount -n -t overlay overlay "/$directory" \
      -o "lowerdir=/$directory,upperdir=$work/layers/$directory/upper,workdir=$work/layers/$directory/work"
  done
  mount -n -t tmpfs -o mode=755 none /run
  ip link set lo up
  # Container images tell dpkg to leave out man pages.
  rm -f /etc/dpkg/dpkg.cfg.d/{docker,excludes}

  mkdir -p /run/systemd/system "$HOME"
  mv /usr/bin/systemctl{,.real}
  install "$checkout/tests/release/systemctl" /usr/bin/
  # The directory may also have the files of earlier versions.
  (cd "$dist" && awk '{ print $2 }' SHA256SUMS | xargs cp -t "$HOME" SHA256SUMS)
  cd "$HOME"
}

# For the manual's commands.
sudo() { "$@"; }

# Prints the first shell block of a page that contains the given text.
block() {
  awk -v text="$2" '/^```/ { if (is_shell && index(lines, text)) { printf "%s", lines; found = 1; exit }
                             is_shell = /^```sh/; lines = ""; next }
                    { lines = lines $0 "\n" } END { exit !found }' "$checkout/$1"
}

run_documented() {
  local commands
  commands=$(block docs/operations/installation.md "$1")
  eval "$commands"
}

wait_until() {
  for _ in $(seq 300); do
    if "$@" >/dev/null 2>&1; then return; fi
    sleep 0.2
  done
  "$@"
}

# Runs the README's quick start with the `highwater` on the PATH, whose nodes must have mapped the given C library.
quick_start() {
  local commands dev node
  commands=$(block README.md 'highwater topic create')
  highwater dev >dev.log 2>&1 &
  dev=$!
  wait_until grep -q 'is ready' dev.log || { cat dev.log; false; }
  node=$(pgrep --parent "$dev" | sed -n 1p)
  grep -qF "$1" "/proc/$node/maps"

  # `cluster status` fails while new replicas catch up, which takes less time than a user takes to type.
  commands=${commands/highwater cluster status/wait_until highwater cluster status}
  (eval "${commands/--for 1m/--for 12s}") >quick-start.log || { cat quick-start.log; false; }
  diff <(seq 1000) <(grep -xE '[0-9]+' quick-start.log | sort -n)
  grep -E 'failovers [1-9]' quick-start.log

  kill -TERM "$dev"
  wait "$dev"
}

# Arguments: the prefix, and the directory of zsh's completions in it.
check_completions_and_man_pages() {
  bash -c "source $1/share/bash-completion/completions/highwater && complete -p highwater" >/dev/null
  grep -qx '#compdef highwater' "$1/share/zsh/$2/_highwater"
  grep -q '^complete -c highwater' "$1/share/fish/vendor_completions.d/highwater.fish"
  zgrep -q 'Number of partitions' "$1/share/man/man1/highwater-topic-create.1.gz"
  zgrep -q '^======== tokio v' "$1/share/doc/highwater/third-party-licenses.gz"
}

check_records() {
  wait_until highwater cluster status
  diff <(seq 100) <(highwater consume orders --from earliest)
}

data_checksums() {
  find /var/lib/highwater /etc/highwater/*.{pem,key} -type f -exec sha256sum {} + | sort
}

case_checksums_cover_both_files() {
  sha256sum --check --strict SHA256SUMS
  [ "$(grep -cE '\.(tar\.gz|deb)$' SHA256SUMS)" = 2 ]
}

case_tarball_installs_under_usr_local() {
  run_documented 'tar -xf'
  [ "$(command -v highwater)" = /usr/local/bin/highwater ]
  check_completions_and_man_pages /usr/local site-functions
  cmp /usr/local/lib/systemd/system/highwater.service "$checkout/config/highwater.service"

  mv /usr/local/bin/highwater "$work"
  rm /usr/local/lib/systemd/system/highwater.service
  hash -r
}

case_binary_needs_only_glibc_2_17() {
  local libraries newest
  libraries=$(readelf --dynamic "$work/highwater" | sed -n 's/.*(NEEDED).*\[\(.*\)\]/\1/p')
  newest=$(readelf --version-info "$work/highwater" | grep -o 'GLIBC_[A-Z0-9_.]*' | sort -V | tail -n 1)
  echo "needs ${libraries//$'\n'/ }; the newest symbol version is $newest"
  [ -z "$(sed -E '/^(lib(c|m|dl|pthread|rt|util)|ld-linux-x86-64)\.so\.[0-9]$/d' <<<"$libraries")" ]
  printf '%s\n' "$newest" GLIBC_2.17 | sort -V --check
}

case_quick_start_runs_on_glibc_2_17() {
  local root=$work/old device
  mkdir -p "$root"/{proc,dev,tmp} "$work/bin"
  cp -a "$sysroot/lib64" "$work/highwater" "$root"
  mount -n -t proc proc "$root/proc"
  # This glibc has no getrandom(), so the binary waits for /dev/random and then reads /dev/urandom.
  for device in /dev/{null,random,urandom}; do
    touch "$root$device"
    mount -n --bind "$device" "$root$device"
  done
  printf '#!/bin/sh\nexec chroot %s /highwater "$@"\n' "$root" >"$work/bin/highwater"
  chmod +x "$work/bin/highwater"

  PATH=$work/bin:$PATH quick_start "$root/lib64/libc-2.17.so"
}

case_package_installs_without_starting_a_node() {
  run_documented 'apt install'
  [ "$(command -v highwater)" = /usr/bin/highwater ]
  cmp /usr/bin/highwater "$work/highwater"
  [ -z "$(dpkg --verify highwater)" ]
  check_completions_and_man_pages /usr vendor-completions
  systemd-analyze verify highwater.service

  [ "$(stat -c '%U %G %a' /var/lib/highwater)" = 'highwater highwater 700' ]
  [ -z "$(ls -A /var/lib/highwater)" ]
  [ ! -L "$enabled" ]
}

case_quick_start_runs_with_the_package() {
  quick_start /usr/bin/highwater
}

case_unit_runs_the_packaged_config() {
  run_documented 'systemctl enable'
  [ -L "$enabled" ]
  [ "$(stat -c %U "/proc/$(cat /run/highwater.pid)")" = highwater ]
  # A client needs no access to the node's key.
  seq 100 | env -C / HOME=/nonexistent setpriv --reuid nobody --regid nogroup --clear-groups highwater produce orders
  check_records
}

case_upgrade_keeps_the_running_node_and_an_edited_config() {
  local node
  node=$(cat /run/highwater.pid)
  echo '# edited' >>"$config"
  dpkg-deb --raw-extract highwater_*_amd64.deb newer
  sed -i 's/^Version: .*/&+1/' newer/DEBIAN/control
  dpkg-deb -Znone --build newer newer.deb

  dpkg --install newer.deb | tee upgrade.log
  grep -q 'was not restarted' upgrade.log
  [ "$(readlink "/proc/$node/exe")" != /usr/bin/highwater ]
  kill -0 "$node"
  [ -L "$enabled" ]
  grep -qx '# edited' "$config"
  check_records

  systemctl restart highwater
  [ "$(readlink "/proc/$(cat /run/highwater.pid)/exe")" = /usr/bin/highwater ]
  check_records
}

case_removal_and_purge_keep_the_data() {
  local before
  apt-get remove -qq highwater
  [ ! -e /usr/bin/highwater ]
  [ ! -L "$enabled" ]
  [ -z "$(pgrep --uid highwater || true)" ]
  grep -qx '# edited' "$config"

  before=$(data_checksums)
  apt-get purge -qq highwater
  [ ! -e "$config" ]
  [ "$(data_checksums)" = "$before" ]

  run_documented 'apt install'
  systemctl start highwater
  check_records
  systemctl stop highwater
}

isolate
# Each case builds on the previous ones.
while read -r -u 3 name; do
  printf '\n== %s\n' "${name#case_}"
  "$name"
done 3< <(grep -o '^case_[a-z0-9_]*' "$0")
printf '\nall cases passed\n'
